"""Makes the Debian package and the tarball from a built program."""
