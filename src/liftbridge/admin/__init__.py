"""Operations behind the `liftbridge` commands and the web console.

`liftbridge.cli` parses arguments and prints, and `liftbridge.console` serves HTTP; the work that they do, and
the value parsing and formatting that they share, lives here. Nothing in this package prints: failures raise
`CommandError` (`errors.py`), and warnings are returned or passed to a callback.

Commands must start quickly, so modules that are loaded to build a command's parser import Trio and the
client lazily, through `deferred.py`.
"""
