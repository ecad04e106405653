"""A bare WebKit window for WebKitWebDriver that prints its pages' console. Debian's Python runs it.

WebKit's own MiniBrowser browses privately under a driver, and WebKit logs no errors of private pages.
"""

import gi

gi.require_versions({"Gtk": "3.0", "WebKit2": "4.1"})
from gi.repository import Gtk, WebKit2  # noqa: E402


def open_window(_session):
    view = WebKit2.WebView(is_controlled_by_automation=True)
    view.get_settings().set_enable_write_console_messages_to_stdout(True)
    view.connect("close", Gtk.main_quit)
    window = Gtk.Window(child=view)
    window.show_all()
    return view


def start_session(_context, session):
    application = WebKit2.ApplicationInfo()
    application.set_version(WebKit2.get_major_version(), WebKit2.get_minor_version(), 0)
    session.set_application_info(application)
    session.connect("create-web-view", open_window)


context = WebKit2.WebContext.get_default()
context.set_automation_allowed(True)
context.connect("automation-started", start_session)
Gtk.main()
