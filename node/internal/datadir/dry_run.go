package datadir

// DryRun implements [Files] by reading a data directory, without locking it, and discarding all changes. It lets
// the startup code check the files without repairing them.
type DryRun struct{ Dir }

func (DryRun) Write(string, []byte) error  { return nil }
func (DryRun) Append(string, []byte) error { return nil }
func (DryRun) Remove(string) error         { return nil }
