package datadir

// Unchanged is a data folder that is only read, without its lock: changes are dropped. So the code of a
// start can check the files without repairing them.
type Unchanged struct{ Folder }

func (Unchanged) Write(string, []byte) error  { return nil }
func (Unchanged) Append(string, []byte) error { return nil }
func (Unchanged) Remove(string) error         { return nil }
