package clusterfile

// Lock makes programs that change the cluster file at path take turns. It locks the folder, since the
// files are replaced. It returns without the lock if the disk has none, or after lockTimeout: a program
// that was stopped must not block all others.
func Lock(path string) (unlock func()) {
	unlock, _ = TryLock(path)
	return unlock
}
