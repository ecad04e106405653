"""A Radicale plug-in that signs everyone whom colla has identified in to one account.

Calendar clients discover only the calendars of their own account, so sharing them needs a shared account.
"""

from radicale.auth import none


class Auth(none.Auth):
    def get_external_login(self, environ):
        # The result is never empty, because Radicale would then accept any name that the client sends.
        return "group" if environ.get("HTTP_X_REMOTE_USER") else "", ""
