"""Commands that copy streams: `backup`, `restore`, `mirror`, `import` and `stream copy`."""
