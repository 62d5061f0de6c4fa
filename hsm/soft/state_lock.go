package soft

import "sync"

// A stateLock is a readers-writer lock whose writer can admit readers while it waits for the disk.
type stateLock struct {
	sync.RWMutex
	// writer is held from Lock to Unlock. Other writers wait here, because waiting in RWMutex would block readers.
	writer sync.Mutex
}

func (l *stateLock) Lock() {
	l.writer.Lock()
	l.RWMutex.Lock()
}

func (l *stateLock) Unlock() {
	l.RWMutex.Unlock()
	l.writer.Unlock()
}

// admitReadersDuring calls write, which must not modify what the lock protects. The caller must hold the write lock.
func (l *stateLock) admitReadersDuring(write func()) {
	l.RWMutex.Unlock()
	defer l.RWMutex.Lock()
	write()
}

// awaitWriter waits until the current writer, if any, has called Unlock. The caller must not hold the lock.
func (l *stateLock) awaitWriter() {
	l.writer.Lock()
	defer l.writer.Unlock()
}
