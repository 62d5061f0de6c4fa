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

// A process of this build obeys KEYCUSTODIAN_TORN, the path of a file with one order.
// The process removes the file when it takes the order:
//
//	HOW WHAT SEED
//
// WHAT is the name of a file, or of the folder that contains it: "mark", "shares",
// "device"; of Raft "log", "term", "vote", "snapshots". The next write to it ends badly:
//
//	cut   a part is written, and the process dies
//	fail  a part is written or nothing can be synced, and the caller gets an error
//	lost  the process dies as in a power cut, just before the write is durable:
//	      a part of what was not synced is gone
//
// SEED decides how large the part is.
const tornOrder = "KEYCUSTODIAN_TORN"

// WriteFault is an order that this process has taken.
type WriteFault struct {
	Mode   string
	Random *rand.Rand
}

// ErrInjectedFault is the error that an order to fail causes.
var ErrInjectedFault = fmt.Errorf("torn by order: %w", syscall.EIO)

// ConsumeFault takes the order to tear one of these files, if there is one; otherwise it
// returns nil.
func ConsumeFault(what ...string) *WriteFault {
	path := os.Getenv(tornOrder)
	if path == "" {
		return nil
	}
	order, err := os.ReadFile(path)
	if err != nil {
		return nil
	}
	var how, which string
	var seed uint64
	if _, err := fmt.Sscan(string(order), &how, &which, &seed); err != nil {
		return nil
	}
	for _, name := range what {
		if name == which && os.Remove(path) == nil {
			return &WriteFault{how, rand.New(rand.NewPCG(seed, 0))}
		}
	}
	return nil
}

// KillProcess ends the process as a power cut does.
func KillProcess() {
	syscall.Kill(os.Getpid(), syscall.SIGKILL)
	select {} // nothing may run after this moment
}

// unsynced are the files that still have to be renamed to their final names.
var unsynced struct {
	sync.Mutex
	files map[string]*tornFile
}

// tornFile is a file that knows which part of it is durable.
type tornFile struct {
	*os.File
	target string
	order  *WriteFault // to lose what is not durable
	begun  int64       // bytes that were there before
	synced bool        // all that was written is durable
}

type handle = tornFile

func openFile(path string, flags int, mode fs.FileMode) (*tornFile, error) {
	file, err := os.OpenFile(path, flags, mode)
	if err != nil {
		return nil, err
	}
	f := &tornFile{File: file, target: targetOf(path)}
	if info, err := file.Stat(); err == nil {
		f.begun = info.Size()
	}
	unsynced.Lock()
	defer unsynced.Unlock()
	if unsynced.files == nil {
		unsynced.files = map[string]*tornFile{}
	}
	unsynced.files[path] = f
	return f, nil
}

// targetOf returns the name of the file that a file called ".NAME.RANDOM.new" will replace.
func targetOf(path string) string {
	folder, name := filepath.Split(path)
	if inner, ok := strings.CutSuffix(name, ".new"); ok && strings.HasPrefix(inner, ".") {
		if at := strings.LastIndexByte(inner, '.'); at > 0 {
			name = inner[1:at]
		}
	}
	return filepath.Join(folder, name)
}

func (f *tornFile) Write(content []byte) (int, error) {
	f.order = ConsumeFault(filepath.Base(f.target), filepath.Base(filepath.Dir(f.target)))
	if f.order == nil || f.order.Mode == "lost" || f.order.Mode == "fail" && f.order.Random.IntN(2) == 0 {
		return f.File.Write(content)
	}
	n, err := f.File.Write(content[:f.order.Random.IntN(len(content)+1)])
	if f.order.Mode == "cut" {
		KillProcess()
	}
	f.order = nil
	return n, errors.Join(err, ErrInjectedFault)
}

func (f *tornFile) Sync() error {
	if f.order != nil && f.order.Mode == "fail" {
		f.order = nil
		return ErrInjectedFault
	}
	if f.order != nil && f.File.Name() == f.target { // no rename follows
		f.lose()
		KillProcess()
	}
	err := f.File.Sync()
	f.synced = err == nil
	return err
}

// lose drops a part of what is not durable.
func (f *tornFile) lose() {
	info, err := os.Stat(f.File.Name())
	if err != nil || f.synced {
		return
	}
	os.Truncate(f.File.Name(), f.begun+f.order.Random.Int64N(info.Size()-f.begun+1))
}

// Close closes the file, and forgets it unless an order has to be carried out at its rename.
func (f *tornFile) Close() error {
	if f.File.Name() == f.target || f.order == nil {
		unsynced.Lock()
		delete(unsynced.files, f.File.Name())
		unsynced.Unlock()
	}
	return f.File.Close()
}

// renameFile carries out an order to die, when the new name may or may not be durable.
func renameFile(from, to string) error {
	unsynced.Lock()
	f := unsynced.files[from]
	delete(unsynced.files, from)
	unsynced.Unlock()
	if f == nil || f.order == nil {
		return os.Rename(from, to)
	}
	f.lose()
	if f.order.Random.IntN(2) == 0 {
		os.Rename(from, to)
	}
	KillProcess()
	return nil
}
