package datadir

import (
	"io/fs"
	"maps"
	"slices"
	"strings"
	"sync"
)

// Memory implements [Files] in memory. The files survive the restart of a node within one process.
// The zero value is ready to use.
type Memory struct {
	mu       sync.Mutex
	content  map[string][]byte
	onChange func(name string, before []byte) error
	onRead   func(name string) error
	inUse    bool
}

// Open locks the files for one node, or returns [ErrInUse]. The returned function releases the lock.
func (m *Memory) Open() (func(), error) {
	if wasInUse := m.swapInUse(true); wasInUse {
		return func() {}, ErrInUse
	}
	if err := m.change("lock", func() {}); err != nil { // imitate the creation of the lock file on disk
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

// OnChange sets a hook that runs before every change to a file, and can fail the change by returning an error.
// The hook receives the current content, or nil if the file is missing. Open counts as a change to the file "lock".
// The hook must not call methods of m.
func (m *Memory) OnChange(f func(name string, before []byte) error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.onChange = f
}

// OnRead sets a hook that runs before every Read, and can fail it by returning an error.
// The hook must not call methods of m.
func (m *Memory) OnRead(f func(name string) error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.onRead = f
}

// CopyTo replaces the files of other with copies of m's files. other must not be in concurrent use.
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

// change calls apply with m.mu held, unless the OnChange hook returns an error.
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
