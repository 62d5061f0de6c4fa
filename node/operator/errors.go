package operator

// Hint returns what a person can do about an error of this package, or "" if nothing is known.
func Hint(err error) string { return hintOf(err) }
