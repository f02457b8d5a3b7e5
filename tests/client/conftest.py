"""Makes pytest put this folder on `sys.path`, so that the tests in subfolders can import its helpers."""
