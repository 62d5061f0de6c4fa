package repotest

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testpage"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// hosts are databases in which nodes were embedded. Each has a file in testdata/hosts, with the
// versions that it requires of the modules that this library needs too.
var hosts = map[string]string{
	"hraftd": "github.com/otoolep/hraftd",
	"nomad":  "github.com/hashicorp/nomad",
	"rqlite": "github.com/rqlite/rqlite/v10",
}

// raised lists what an older host has to take newer versions of, by the reason.
var raised = map[string]string{
	"the tests run with none that is older": "github.com/hashicorp/memberlist github.com/hashicorp/raft github.com/hashicorp/raft-boltdb/v2 " +
		"github.com/rogpeppe/go-internal",
	"memberlist 0.6.0 requires it": "github.com/google/btree github.com/hashicorp/go-metrics github.com/hashicorp/go-msgpack/v2 github.com/miekg/dns " +
		"github.com/stretchr/testify",
	"go-metrics 0.6.0 requires it": "github.com/Microsoft/go-winio github.com/google/go-cmp " +
		"github.com/klauspost/compress github.com/prometheus/client_golang " +
		"github.com/prometheus/client_model github.com/prometheus/common github.com/prometheus/procfs go.uber.org/goleak golang.org/x/oauth2",
	"tink-go 2.8.0 requires it, and older ones do not end a stream as they should": "golang.org/x/crypto golang.org/x/mod golang.org/x/net golang.org/x/sync " +
		"golang.org/x/sys golang.org/x/term golang.org/x/text golang.org/x/tools google.golang.org/protobuf",
	"our go.mod has it from github.com/hashicorp/vault": "github.com/fatih/color github.com/hashicorp/go-hclog github.com/mattn/go-colorable " +
		"github.com/mattn/go-isatty go.etcd.io/bbolt",
}

// TestHosts type-checks the library with the versions that hosts require, and sees that they can keep
// them. With -update it asks the go command for the newest version of each host first, and writes
// its file anew.
func TestHosts(t *testing.T) {
	testtier.Long(t)
	t.Chdir(root)
	mayRise := map[string]bool{}
	for _, modules := range raised {
		for path := range strings.FieldsSeq(modules) {
			mayRise[path] = true
		}
	}
	rose := map[string]bool{}
	compiler := newTypeChecker(t)
	for _, name := range slices.Sorted(maps.Keys(hosts)) {
		path := filepath.Join("testdata", "hosts", name+".mod")
		if *testpage.Update {
			updateHost(t, path, hosts[name])
		}
		content, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		folder := programBeside(t, string(content))
		if err := compiler.check(t, folder, "-mod=mod", "."); err != nil {
			t.Errorf("the library does not compile with what %s requires: %v", name, err)
		}
		selected := versionsIn(t, folder)
		for _, required := range readModuleFile(t, path).Require {
			if now := selected[required.Path]; now != required.Version {
				rose[required.Path] = true
				if !mayRise[required.Path] {
					t.Errorf("%s requires %s %s, and has to take %s", name, required.Path, required.Version, now)
				}
			}
		}
	}
	for path := range mayRise {
		if !rose[path] {
			t.Errorf("no host has to take a newer %s: remove it from the list", path)
		}
	}
}

// programBeside returns the folder of a program that imports this library. Its module file begins
// with what is given.
func programBeside(t *testing.T, moduleFile string) string {
	t.Helper()
	root, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	sums, err := os.ReadFile("go.sum")
	if err != nil {
		t.Fatal(err)
	}
	os.Stat("go.mod") // as in readModuleFile
	folder := t.TempDir()
	for name, content := range map[string]string{
		"go.mod":  moduleFile,
		"go.sum":  string(sums),
		"host.go": fmt.Sprintf("package host\n\nimport (\n\t_ %q\n\t_ %q\n\t_ %q\n)\n", module+"/node", module+"/node/envelope", module+"/node/client"),
	} {
		if err := os.WriteFile(filepath.Join(folder, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	goCommand(t, folder, "mod", "edit", "-go=1.27.0", "-require="+module+"@v0.0.0", "-replace="+module+"="+root,
		"-replace=github.com/hashicorp/vault="+filepath.Join(root, "dkek", "vault"))
	return folder
}

// versionsIn returns the version of every module that the one in the folder depends on.
func versionsIn(t *testing.T, folder string) map[string]string {
	t.Helper()
	versions := map[string]string{}
	for line := range strings.Lines(goCommand(t, folder, "list", "-mod=mod", "-m", "-f", "{{.Path}} {{.Version}}", "all")) {
		path, version, _ := strings.Cut(strings.TrimSpace(line), " ")
		versions[path] = version
	}
	return versions
}

// updateHost writes what a host requires of the modules that this library needs.
func updateHost(t *testing.T, path, host string) {
	t.Helper()
	var newest struct{ Version, GoMod string }
	if err := json.Unmarshal([]byte(goCommand(t, ".", "list", "-m", "-json", host+"@latest")), &newest); err != nil {
		t.Fatal(err)
	}
	needed := versionsIn(t, programBeside(t, "module host\n"))
	var out strings.Builder
	fmt.Fprintf(&out, "// What %s requires of our modules. `KEYCUSTODIAN_TESTS=all go test -run TestHosts ./dev/repotest -update` writes it anew.\n",
		newest.Version)
	fmt.Fprintf(&out, "module %s\n\nrequire (\n", host)
	for _, required := range readModuleFile(t, newest.GoMod).Require {
		if needed[required.Path] != "" {
			fmt.Fprintf(&out, "\t%s %s\n", required.Path, required.Version)
		}
	}
	out.WriteString(")\n")
	if err := os.WriteFile(path, []byte(out.String()), 0o644); err != nil {
		t.Fatal(err)
	}
}

// moduleFile is what `go mod edit -json` says.
type moduleFile struct {
	Require []struct {
		Path, Version string
		Indirect      bool
	}
}

func readModuleFile(t *testing.T, path string) moduleFile {
	t.Helper()
	os.Stat(path) // which go test notices, so that it runs again when the file has changed
	var file moduleFile
	if err := json.Unmarshal([]byte(goCommand(t, ".", "mod", "edit", "-modfile=", "-json", path)), &file); err != nil {
		t.Fatal(err)
	}
	return file
}

// goCommand runs the go command in a directory, and returns its output.
func goCommand(t *testing.T, folder string, args ...string) string {
	t.Helper()
	command := exec.Command("go", args...)
	command.Dir = folder
	if _, err := os.Stat(filepath.Join(folder, "go.mod")); err == nil && folder != "." {
		// The Makefile's -modfile is for the root module only.
		command.Env = append(os.Environ(), "GOFLAGS="+os.Getenv("GOFLAGS")+" -modfile=")
	}
	var said strings.Builder
	command.Stderr = &said
	out, err := command.Output()
	if err != nil {
		t.Fatalf("go %s: %v\n%s", strings.Join(args, " "), err, said.String())
	}
	return string(out)
}
