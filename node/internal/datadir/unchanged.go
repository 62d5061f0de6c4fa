package datadir

// DryRun is a data folder that is only read, without its lock: changes are dropped. So the code of a
// start can check the files without repairing them.
type DryRun struct{ Dir }

func (DryRun) Write(string, []byte) error  { return nil }
func (DryRun) Append(string, []byte) error { return nil }
func (DryRun) Remove(string) error         { return nil }
