package e2e

import (
	"os"
	"path/filepath"
	"testing"
)

// A disk returns the path of a program that behaves like the given one on that kind of disk.
type disk func(b *testing.B, program string) string

func localDisk(_ *testing.B, program string) string { return program }

// delaySyncs is a script that runs the program beside it, and delays each sync of that program by 20 ms. With -D the
// program keeps the script's process ID, so signals reach it. With --seccomp-bpf no other system call is slowed down.
const delaySyncs = `#!/bin/sh
exec strace -D -f --seccomp-bpf -qq -o /dev/null \
	-e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_enter=20ms "$0.real" "$@"
`

// slowDisk imitates the SD card of a small board.
func slowDisk(b *testing.B, program string) string {
	program, err := filepath.Abs(program)
	must(b, err)
	script := filepath.Join(b.TempDir(), filepath.Base(program))
	must(b, os.Symlink(program, script+".real"))
	must(b, os.WriteFile(script, []byte(delaySyncs), 0o700))
	return script
}

// BenchmarkSlowDisk measures key creation where its time depends on the number of syncs, and not on the processor.
func BenchmarkSlowDisk(b *testing.B) {
	ours := startBenchClusters(b, slowDisk)
	s := peers{ours, ours["this"], startOpenBao(b, slowDisk, false)}
	row(b, "create=1", func(b *testing.B) { s.create(b, 1, 10) })
	row(b, "create=32", func(b *testing.B) { s.create(b, 32, 200) })
}
