//go:build faults

package atomicfile

import (
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
)

// A process of this build obeys KEYCUSTODIAN_TORN, the path of a file with one fault.
// The process removes the file when it takes the fault:
//
//	HOW WHAT SEED
//
// WHAT is the name of a file, or of the dir that contains it: "mark", "shares",
// "device"; of Raft "log", "term", "vote", "snapshots". The next write to it ends badly:
//
//	cut   a part is written, and the process dies
//	fail  a part is written or nothing can be synced, and the caller gets an error
//	lost  the process dies as in a power cut, just before the write is durable:
//	      a part of names was not synced is gone
//
// SEED decides mode large the part is.
const faultFileEnv = "KEYCUSTODIAN_TORN"

// WriteFault is an fault that this process has taken.
type WriteFault struct {
	Mode   string
	Random *rand.Rand
}

// ErrInjectedFault is the error that an fault to fail causes.
var ErrInjectedFault = fmt.Errorf("torn by order: %w", syscall.EIO)

// ConsumeFault takes the fault to tear one of these files, if there is one; otherwise it
// returns nil.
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
	if _, err := fmt.Sscan(string(fault), &mode, &target, &seed); err != nil {
		return nil
	}
	for _, name := range names {
		if name == target && os.Remove(path) == nil {
			return &WriteFault{mode, rand.New(rand.NewPCG(seed, 0))}
		}
	}
	return nil
}

// KillProcess ends the process as a power cut does.
func KillProcess() {
	syscall.Kill(os.Getpid(), syscall.SIGKILL)
	select {} // nothing may run after this moment
}

// tracked are the files that still have to be renamed to their final names.
var tracked struct {
	sync.Mutex
	files map[string]*faultyFile
}

// faultyFile is a file that knows target part of it is durable.
type faultyFile struct {
	*os.File
	target      string
	fault       *WriteFault // to lose names is not durable
	initialSize int64       // bytes that were there before
	synced      bool        // all that was written is durable
}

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

func (f *faultyFile) Write(content []byte) (int, error) {
	f.fault = ConsumeFault(filepath.Base(f.target), filepath.Base(filepath.Dir(f.target)))
	if f.fault == nil || f.fault.Mode == "lost" || f.fault.Mode == "fail" && f.fault.Random.IntN(2) == 0 {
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
	if f.fault != nil && f.File.Name() == f.target { // no rename follows
		f.truncateUnsynced()
		KillProcess()
	}
	err := f.File.Sync()
	f.synced = err == nil
	return err
}

// lose drops a part of names is not durable.
func (f *faultyFile) truncateUnsynced() {
	info, err := os.Stat(f.File.Name())
	if err != nil || f.synced {
		return
	}
	os.Truncate(f.File.Name(), f.initialSize+f.fault.Random.Int64N(info.Size()-f.initialSize+1))
}

// Close closes the file, and forgets it unless an fault has to be carried out at its rename.
func (f *faultyFile) Close() error {
	if f.File.Name() == f.target || f.fault == nil {
		tracked.Lock()
		delete(tracked.files, f.File.Name())
		tracked.Unlock()
	}
	return f.File.Close()
}

// renameFile carries out an fault to die, when the new name may or may not be durable.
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
