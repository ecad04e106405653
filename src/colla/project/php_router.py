"""The router script with which PHP's built-in server runs an app.

That server would hand out every file. The router hides dotfiles and databases, and applies the deny-all rules
of `.htaccess` files as `colla.files.htaccess` defines them. It reads the rules for each request, so it also
honors those that the app writes later. It is deployed with the app, so it works on nodes of every version.
"""

from __future__ import annotations

import re
from typing import Final

ROUTER_NAME: Final = ".colla-router.php"
SERVER_WITHOUT_ROUTER: Final = re.compile(r"php[\d.]*(?: -[cdt] \S+)* -S \S+(?: -[cdt] \S+)*")
"""Matches a command line that starts PHP's built-in server without a router script."""
_ROUTER: Final = r"""<?php
// Added by colla: hides private files, applies the deny-all rules of .htaccess, and finds the first page.
// The app runs in the same request, so this defines no global names.
return (static function () {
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
        return false;
    }
})();
"""


def render_router(first_page: str = "") -> dict[str, str]:
    """Return the router as file name -> content. `/` redirects to `first_page`, unless that is empty."""
    return {ROUTER_NAME: _ROUTER.replace("FIRST", first_page)}
