package datadir

import (
	"io/fs"
	"maps"
	"slices"
	"strings"
	"sync"
)

// Memory holds files that outlive a node but not the process.
type Memory struct {
	mu       sync.Mutex
	content  map[string][]byte
	onChange func(name string, before []byte) error
	onRead   func(name string) error
	inUse    bool
}

// Open locks the files for one node. The returned function releases them.
func (m *Memory) Open() (func(), error) {
	if m.swapInUse(true) {
		return func() {}, ErrInUse
	}
	if err := m.change("lock", func() {}); err != nil { // on a disk, the lock is a file
		m.swapInUse(false)
		return func() {}, err
	}
	return func() { m.swapInUse(false) }, nil
}

func (m *Memory) swapInUse(inUse bool) (before bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	before, m.inUse = m.inUse, inUse
	return before
}

// OnChange sets a function that is called before every change to a file, and may refuse it. It
// gets the file's content before the change, or nil if there is no file. A start changes "lock".
func (m *Memory) OnChange(f func(name string, before []byte) error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.onChange = f
}

// OnRead sets a function that is called before every read of a file, and may refuse it.
func (m *Memory) OnRead(f func(name string) error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.onRead = f
}

// CopyTo replaces the files of other by copies of these.
func (m *Memory) CopyTo(other *Memory) {
	m.mu.Lock()
	defer m.mu.Unlock()
	other.content = maps.Clone(m.content)
}

// Names returns the sorted names of all files that begin with a prefix.
func (m *Memory) Names(prefix string) []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	var names []string
	for name := range m.content {
		if strings.HasPrefix(name, prefix) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// change makes one change, unless the function of OnChange refuses it.
func (m *Memory) change(name string, apply func()) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.onChange != nil {
		if err := m.onChange(name, m.content[name]); err != nil {
			return err
		}
	}
	if m.content == nil {
		m.content = make(map[string][]byte)
	}
	apply()
	return nil
}

func (m *Memory) Read(name string) ([]byte, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.onRead != nil {
		if err := m.onRead(name); err != nil {
			return nil, err
		}
	}
	content, ok := m.content[name]
	if !ok {
		return nil, &fs.PathError{Op: "read", Path: name, Err: fs.ErrNotExist}
	}
	return slices.Clone(content), nil
}

func (m *Memory) Write(name string, content []byte) error {
	return m.change(name, func() { m.content[name] = slices.Clone(content) })
}

func (m *Memory) Append(name string, content []byte) error {
	return m.change(name, func() { m.content[name] = append(slices.Clone(m.content[name]), content...) })
}

func (m *Memory) Remove(name string) error {
	return m.change(name, func() { delete(m.content, name) })
}

func (m *Memory) List(subdir string) ([]string, error) {
	return m.Names(subdir + "/"), nil
}
