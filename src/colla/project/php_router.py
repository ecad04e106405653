"""The router script and the settings with which PHP's built-in server runs an app.

That server would hand out every file. The router hides dotfiles and databases, and applies the deny-all rules
of `.htaccess` files as `colla.files.htaccess` defines them. It reads the rules for each request, so it also
honors those that the app writes later. It is deployed with the app, so it works on nodes of every version.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from colla.files.source_files import read_head
from colla.files.text_files import decode_text

ROUTER_NAME: Final = ".colla-router.php"
INI_NAME: Final = ".colla-php.ini"
USER_INI_NAME: Final = ".user.ini"
USER_INI_BYTES_MAX: Final = 1 << 20
SERVER_VARIABLES: Final = {"PHP_CLI_SERVER_WORKERS": "8", "PHPRC": INI_NAME}
_INI: Final = """; Added by colla: its defaults, followed by the .user.ini of the document root.
display_errors = 0
log_errors = 1
; Debian compiles in a directory that a sandbox lacks. Empty means $TMPDIR, or the volume (see the router).
session.save_path = ""
upload_max_filesize = 64M
post_max_size = 64M
"""
SERVER_WITHOUT_ROUTER: Final = re.compile(r"php[\d.]*(?: -[cdt] \S+)* -S \S+(?: -[cdt] \S+)*")
"""Matches a command line that starts PHP's built-in server without a router script."""
_ROUTER: Final = r"""<?php
// Added by colla: hides private files, applies the deny-all rules of .htaccess, and finds the page to run.
// The app runs in the same request, so this defines no global names.
switch ((static function () {
    // A scope is '' for the whole directory, '~' and a regular expression, or '=' and a wildcard pattern.
    $enter = static function ($line, $outer) {
        preg_match('~^<\s*([^\s>]*)\s*(.*?)\s*>?$~s', $line, $parts);
        [$name, $argument] = [strtolower($parts[1]), $parts[2]];
        if ($name === 'files' && substr($argument, 0, 1) === '~') {
            [$name, $argument] = ['filesmatch', trim(substr($argument, 1))];
        }
        if ($name === 'files' || $name === 'filesmatch') {
            return ($name === 'files' ? '=' : '~') . trim($argument, '"\'');
        }
        if ($name === 'limit' || $name === 'limitexcept') {
            return (bool) preg_match('~(^|\s)GET(\s|$)~i', $argument) === ($name === 'limit') ? $outer : null;
        }
        $unconditional = ['ifmodule', 'ifversion', 'ifdefine', 'requireall', 'requireany'];
        return in_array($name, $unconditional, true) ? $outer : null;
    };
    $read = static function ($file) use ($enter) {
        $text = @file_get_contents($file);
        if ($text === false) {
            return [''];
        }
        $text = str_replace(["\xEF\xBB\xBF", "\r\n", "\r", "\\\n"], ['', "\n", "\n", ''], $text);
        [$scopes, $deny, $order, $allow] = [[''], [], [], []];
        foreach (array_map('trim', explode("\n", $text)) as $line) {
            $scope = end($scopes);
            $words = preg_replace(['~["\']~', '~[\s,]+~'], ['', ' '], strtolower($line)) . ' ';
            if (substr($line, 0, 2) === '</') {
                $scopes = array_slice($scopes, 0, -1) ?: [''];
            } elseif (substr($line, 0, 1) === '<') {
                $scopes[] = $scope === null ? null : $enter($line, $scope);
            } elseif ($scope === null) {
                continue;
            } elseif (preg_match('~^(require all denied|deny from( .*)? all) ~', $words)) {
                $deny[] = $scope;
            } elseif (preg_match('~^order allow deny ~', $words)) {
                $order[] = $scope;
            } elseif (preg_match('~^allow from( .*)? all ~', $words)) {
                $allow[] = $scope;
            }
        }
        return array_merge($deny, array_diff($order, $allow));
    };
    $root = rtrim(realpath($_SERVER['DOCUMENT_ROOT']), '/');
    $denies = static function ($path) use ($root, $read) {
        $names = [];
        foreach (array_diff(explode('/', $path), ['', '.']) as $name) {
            $name === '..' ? array_pop($names) : $names[] = $name;
        }
        // As in Apache, the first name that is not a directory is the file, and the rest is PATH_INFO.
        [$directory, $scopes] = [$root, []];
        do {
            if (is_file("$directory/.htaccess")) {
                $scopes = array_merge($scopes, $read("$directory/.htaccess"));
            }
            $name = array_shift($names);
        } while ($name !== null && is_dir($directory .= "/$name"));
        foreach ($scopes as $scope) {
            $pattern = substr($scope, 1);
            if ($scope === '' || ($name !== null
                && ($scope[0] === '=' ? fnmatch($pattern, $name) : @preg_match("\1$pattern\1", $name) !== 0))
            ) {
                return true;
            }
        }
        return false;
    };
    // Check the URL, the file that the server has chosen for it, and the target of any symbolic link.
    $script = $_SERVER['SCRIPT_NAME'];
    $paths = [rawurldecode(explode('?', $_SERVER['REQUEST_URI'])[0]), $script];
    $malformed = strpos(implode($paths), "\0") !== false;
    if (!$malformed && strpos($real = (string) realpath($root . $script), "$root/") === 0) {
        $paths[] = substr($real, strlen($root));
    }
    if ($malformed || array_filter(array_unique($paths), $denies)) {
        http_response_code(403);
    } elseif (preg_match('~/\.(?!well-known/)|\.(db3?|sqlite3?)(-\w+)?$|^/colla\.toml$~i', $script)) {
        http_response_code(404);
    } elseif ($script === '/' && 'FIRST' !== '') {
        header('Location: /FIRST');
    } else {
        if (getenv('COLLA_DATA') && ini_get('session.save_path') === '') {
            $sessions = getenv('COLLA_DATA') . '/.php-sessions';
            is_dir($sessions) || @mkdir($sessions, 0700);
            ini_set('session.save_path', $sessions);
        }
        // Before PHP 8.4, the server looks for the nearest index.php only if the path has no dot.
        for ($index = $above = $script; !is_file($root . $index) && strlen($above) > 1;) {
            $index = rtrim($above = dirname($above), '/') . '/index.php';
        }
        if ($index === $script || !is_file($root . $index)) {
            return 'serve';
        }
        if (!$denies($index) && !$denies(substr(realpath($root . $index), strlen($root)))) {
            $_SERVER['PATH_INFO'] = substr($script, strlen(rtrim($above, '/')));
            $_SERVER['PHP_SELF'] = ($_SERVER['SCRIPT_NAME'] = $index) . $_SERVER['PATH_INFO'];
            chdir(dirname($_SERVER['SCRIPT_FILENAME'] = $root . $index));
            return 'run';
        }
        http_response_code(403);
    }
})()) {
    case 'serve':
        return false;
    case 'run':
        require $_SERVER['SCRIPT_FILENAME'];
}
"""


def render_router(first_page: str = "") -> dict[str, str]:
    """Return the router as file name -> content. `/` redirects to `first_page`, unless that is empty."""
    return {ROUTER_NAME: _ROUTER.replace("FIRST", first_page)}


def find_document_root(directory: Path, command: tuple[str, ...]) -> Path | None:
    """Return the directory that `command` serves, or None unless it starts PHP's server with the router."""
    line = " ".join(command)
    if not line.endswith(f" {ROUTER_NAME}"):
        return None
    root = (directory / [".", *re.findall(r" -t ?(\S+)", line)][-1]).resolve()
    return root if root.is_relative_to(directory.resolve()) else directory.resolve()


def render_ini(root: Path) -> dict[str, str]:
    """Return PHP's settings as file name -> content. The built-in server itself reads no `.user.ini`."""
    path = root / USER_INI_NAME
    own = read_head(path, USER_INI_BYTES_MAX) if path.exists() else b""
    return {INI_NAME: _INI + decode_text(own, "replace")}
