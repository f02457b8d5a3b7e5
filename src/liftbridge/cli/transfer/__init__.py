"""The commands that copy streams into and out of a cluster: `backup`, `restore`, `mirror` and `import`."""
