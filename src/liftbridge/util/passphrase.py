"""Asks for the passphrase of an encrypted private key, once, however often the key is reloaded."""

from __future__ import annotations

import os
from os import PathLike, fspath


class PassphraseCallback:
    """The callback that gives OpenSSL the passphrase of an encrypted key. It prompts at most once."""

    def __init__(self, file: str | PathLike[str], given: str | None) -> None:
        self._file = file
        self._text = given
        self.was_needed = False

    def __call__(self) -> str:
        self.was_needed = True
        if self._text is None:
            self._text = self._prompt()
        return self._text

    def _prompt(self) -> str:
        try:
            terminal = "CONIN$" if os.name == "nt" else "/dev/tty"
            os.close(os.open(terminal, os.O_RDWR | getattr(os, "O_NOCTTY", 0)))
        except OSError:
            text = (
                f"the key in {fspath(self._file)} has a pass phrase, and there is no terminal to ask for it; "
                f"remove it: openssl pkey -in {fspath(self._file)} -out NEW"
            )
            raise ValueError(text) from None
        from getpass import getpass

        return getpass(f"Pass phrase of {fspath(self._file)}: ")
