"""The soak: a busy cluster over minutes or an hour. "The soak" in METHODS.md has the method."""
