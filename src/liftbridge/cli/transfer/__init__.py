"""The commands that move streams in and out of a cluster: `backup`, `restore`, `mirror` and `import`."""
