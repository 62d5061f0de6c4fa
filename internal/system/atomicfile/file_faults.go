//go:build faults

package atomicfile

import (
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
)

// faultFileEnv is the environment variable through which tests inject write faults. It holds the path of a file that
// describes one fault, and that the process removes when it consumes the fault:
//
//	MODE TARGET SEED
//
// TARGET is the name of a file or of its directory, such as "mark", "shares" or "device", or a part of Raft's
// storage: "log", "term", "vote" or "snapshots". MODE specifies how the next write to the target fails:
//
//	cut   part of the data is written, and the process is killed
//	fail  the write is partial or the sync fails, and the caller receives an error
//	lost  the process is killed as in a power cut, just before the write is durable,
//	      and part of the unsynced data is lost
//
// SEED determines the random choices, such as the size of the part.
const faultFileEnv = "KEYCUSTODIAN_TORN"

// A WriteFault is a fault to inject. See faultFileEnv for its modes.
type WriteFault struct {
	Mode   string
	Random *rand.Rand
}

// ErrInjectedFault is the error that a fault with the mode "fail" causes.
var ErrInjectedFault = fmt.Errorf("torn by order: %w", syscall.EIO)

// ConsumeFault returns the pending fault and removes its file, if the fault's target is one of names.
// Otherwise it returns nil.
func ConsumeFault(names ...string) *WriteFault {
	path := os.Getenv(faultFileEnv)
	if path == "" {
		return nil
	}
	fault, err := os.ReadFile(path)
	if err != nil {
		return nil
	}
	var mode, target string
	var seed uint64
	if _, err := fmt.Sscan(string(fault), &mode, &target, &seed); err != nil || !slices.Contains(names, target) {
		return nil
	}
	if err := os.Remove(path); err != nil { // a concurrent write may have consumed the fault
		return nil
	}
	return &WriteFault{mode, rand.New(rand.NewPCG(seed, 0))}
}

// KillProcess terminates the process without any cleanup, to simulate a power cut.
func KillProcess() {
	syscall.Kill(os.Getpid(), syscall.SIGKILL)
	select {} // nothing may run after this moment
}

// tracked maps the paths of opened files to their state, so that renameFile can find a pending fault.
var tracked struct {
	sync.Mutex
	files map[string]*faultyFile
}

// A faultyFile is a file that injects faults into its writes, and tracks how much of its content is durable.
type faultyFile struct {
	*os.File
	target      string      // the path that a temporary file will replace, or else the file's own path
	fault       *WriteFault // the fault to inject at the sync or the rename, or nil
	initialSize int64       // the size when the file was opened
	synced      bool        // whether the most recent Sync succeeded
}

// handle is the type that [File] embeds. Without the build tag "faults", it is os.File.
type handle = faultyFile

func openFile(path string, flags int, mode fs.FileMode) (*faultyFile, error) {
	file, err := os.OpenFile(path, flags, mode)
	if err != nil {
		return nil, err
	}
	f := &faultyFile{File: file, target: targetOf(path)}
	if info, err := file.Stat(); err == nil {
		f.initialSize = info.Size()
	}
	tracked.Lock()
	defer tracked.Unlock()
	if tracked.files == nil {
		tracked.files = map[string]*faultyFile{}
	}
	tracked.files[path] = f
	return f, nil
}

// targetOf returns the name of the file that a file called ".NAME.RANDOM.new" will replace.
func targetOf(path string) string {
	dir, name := filepath.Split(path)
	if inner, ok := strings.CutSuffix(name, ".new"); ok && strings.HasPrefix(inner, ".") {
		if at := strings.LastIndexByte(inner, '.'); at > 0 {
			name = inner[1:at]
		}
	}
	return filepath.Join(dir, name)
}

// Write consumes any fault for the file or its directory. A "cut" fault and half of the "fail" faults cause a partial
// write. The other faults let the write succeed, and stay in f.fault until Sync or renameFile injects them.
func (f *faultyFile) Write(content []byte) (int, error) {
	f.fault = ConsumeFault(filepath.Base(f.target), filepath.Base(filepath.Dir(f.target)))
	if f.fault == nil || f.fault.Mode == "lost" || (f.fault.Mode == "fail" && f.fault.Random.IntN(2) == 0) {
		return f.File.Write(content)
	}
	n, err := f.File.Write(content[:f.fault.Random.IntN(len(content)+1)])
	if f.fault.Mode == "cut" {
		KillProcess()
	}
	f.fault = nil
	return n, errors.Join(err, ErrInjectedFault)
}

func (f *faultyFile) Sync() error {
	if f.fault != nil && f.fault.Mode == "fail" {
		f.fault = nil
		return ErrInjectedFault
	}
	if f.fault != nil && f.File.Name() == f.target { // a "lost" fault, in a file that will not be renamed
		f.truncateUnsynced()
		KillProcess()
	}
	err := f.File.Sync()
	f.synced = err == nil
	return err
}

// truncateUnsynced discards a random amount of the data written since f was opened, unless f has been synced.
func (f *faultyFile) truncateUnsynced() {
	info, err := os.Stat(f.File.Name())
	if err != nil || f.synced {
		return
	}
	os.Truncate(f.File.Name(), f.initialSize+f.fault.Random.Int64N(info.Size()-f.initialSize+1))
}

// Close closes the file. The file remains tracked only if a fault must be injected at its rename.
func (f *faultyFile) Close() error {
	if f.File.Name() == f.target || f.fault == nil {
		tracked.Lock()
		delete(tracked.files, f.File.Name())
		tracked.Unlock()
	}
	return f.File.Close()
}

// renameFile renames a file. If the file has a pending fault, renameFile simulates a power cut, which the rename
// survives in half of the cases.
func renameFile(from, to string) error {
	tracked.Lock()
	f := tracked.files[from]
	delete(tracked.files, from)
	tracked.Unlock()
	if f == nil || f.fault == nil {
		return os.Rename(from, to)
	}
	f.truncateUnsynced()
	if f.fault.Random.IntN(2) == 0 {
		os.Rename(from, to)
	}
	KillProcess()
	return nil
}
