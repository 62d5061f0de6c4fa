package clusterfile

// Lock serialises the programs that modify the cluster file at path. It locks the directory, because each write
// replaces the file. The lock is best effort: Lock returns without it if locking is not possible, or after
// lockTimeout, so that a suspended program cannot block all others.
func Lock(path string) (unlock func()) {
	unlock, _ = TryLock(path)
	return unlock
}
