"""The version of wesher. The build reads it from here, and so do the commands, because package metadata is slow."""

VERSION = "1.0.0rc1"
