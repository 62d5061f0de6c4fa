// Command samples records this version's stored data and output, for the compatibility tests of later
// versions. testdata/released/README.md lists the files. It runs in the version's source
// tree, and does not change samples that already exist:
//
//	go run ./dev/samples testdata/released/VERSION
//
// Start with make released, which runs it for a commit. It needs age, curl, openssl and tar.
package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: samples FOLDER")
		os.Exit(2)
	}
	if err := write(os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, "samples:", err)
		os.Exit(1)
	}
}

// step makes a sample.
type step struct {
	output   string
	generate func(*generator)
}

// write makes each sample that the folder lacks. A step that fails panics with an error.
func write(folder string) (err error) {
	work, err := os.MkdirTemp("", "samples")
	if err != nil {
		return err
	}
	defer os.RemoveAll(work)
	defer func() {
		if failure := recover(); failure != nil {
			err = fmt.Errorf("%v", failure)
		}
	}()
	if folder, err = filepath.Abs(folder); err != nil {
		return err
	}
	m := &generator{folder: folder, work: work, program: filepath.Join(work, "nodectl")}
	check(os.MkdirAll(filepath.Join(folder, "files"), 0o755))
	m.run("go", "build", "-trimpath", "-o", m.program, "./cmd/nodectl")
	steps := []step{
		{"cluster.tar.gz", (*generator).cluster},
		{"node.tar.gz", (*generator).node},
		{"reseal.tar.gz", (*generator).reseal},
		{"card.tar.gz", (*generator).card},
		{"files/yubihsm.json", (*generator).yubiHSM},
		{"files/section", (*generator).section},
		{"files/blob.json", (*generator).blob},
		{"files/plain.json", (*generator).plain},
		{"planned.tar.gz", (*generator).planned},
		{"attested.tar.gz", (*generator).attested},
		{"fenced.tar.gz", (*generator).fenced},
		{"applying.tar.gz", (*generator).applying},
		{"files/unsigned.backup", (*generator).unsignedBackup},
		{"solo.tar.gz", (*generator).solo},
		{"documented.txt", (*generator).documented},
	}
	for _, step := range steps {
		if isMissing(m.path(step.output)) {
			fmt.Println(step.output)
			step.generate(m)
		}
	}
	return nil
}

func isMissing(path string) bool {
	_, err := os.Stat(path)
	return errors.Is(err, fs.ErrNotExist)
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

// generator makes the samples of one version.
type generator struct {
	folder, work string
	program      string // nodectl
}

func (m *generator) path(name string) string { return filepath.Join(m.folder, name) }

// run runs a command in the source tree and returns what it printed.
func (m *generator) run(name string, args ...string) []byte {
	var out, stderr bytes.Buffer
	c := exec.Command(name, args...)
	c.Stdout, c.Stderr = &out, &stderr
	if err := c.Run(); err != nil {
		panic(fmt.Errorf("%s %s: %w\n%s", filepath.Base(name), strings.Join(args, " "), err, stderr.String()))
	}
	return out.Bytes()
}

// pack writes an archive of what is in a folder.
func (m *generator) pack(name, folder string, names ...string) {
	script := `cd "$1" && shift && tar --sort=name --owner=0 --group=0 --numeric-owner -cf - "$@" | gzip -9n`
	check(os.WriteFile(m.path(name),
		m.run("bash", append([]string{"-o", "pipefail", "-ec", script, "bash", folder}, names...)...), 0o644))
}

func (m *generator) writeFile(name string, content []byte) {
	check(os.WriteFile(m.path(name), content, 0o644))
}

func (m *generator) writeJSON(name string, data any) {
	content, err := json.MarshalIndent(data, "", " ")
	check(err)
	m.writeFile(name, append(content, '\n'))
}
