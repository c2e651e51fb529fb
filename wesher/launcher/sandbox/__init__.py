"""The seccomp filters and Landlock rules of each process, prepared before it starts."""
