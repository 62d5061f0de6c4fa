package repotest

import (
	"bufio"
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// aroundExample is the program into which a reader pastes the example.
const aroundExample = `package main

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"log"
	"time"

	"MODULE/hsm"
	"MODULE/hsm/drivers"
	"MODULE/node"
)

func main() {
	ctx := context.Background()
	EXAMPLE
	log.Print(signature, err)
}
`

// The example of package node starts on a machine on which nothing was prepared for it but
// its seal secret, and says what it waits for.
func TestTheEmbeddingExampleStartsAsPasted(t *testing.T) {
	testtier.Long(t)
	t.Chdir(root)
	const file = "node/example_test.go"
	example := regexp.MustCompile(`(?s)func Example\(\) \{\n.*?\n(.*?)\tfmt\.Printf`).FindStringSubmatch(read(t, file))
	if example == nil {
		t.Fatal(file, "has no example")
	}
	machine, err := os.MkdirTemp("", "example") // the path of t.TempDir may be too long for a socket
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(machine) })
	for _, folder := range []string{"var/lib", "run"} {
		if err := os.MkdirAll(filepath.Join(machine, folder), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	moved := strings.NewReplacer("/var/lib/", machine+"/var/lib/", "/run/", machine+"/run/",
		`"10.0.0.1:7400"`, `"127.0.0.1:0", Advertise: "127.0.0.1:1"`).Replace(example[1])
	for name, content := range map[string]string{
		"main.go": strings.NewReplacer("MODULE", module, "EXAMPLE", moved).Replace(aroundExample),
		"seal":    "0123456789abcdefghijklmnopqrstuv",
	} {
		if err := os.WriteFile(filepath.Join(machine, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	goCommand(t, ".", "build", "-ldflags=-s -w", "-o", filepath.Join(machine, "app"), filepath.Join(machine, "main.go"))

	ctx, stop := context.WithTimeout(t.Context(), 5*time.Minute) // only for a program that hangs
	defer stop()
	app := exec.CommandContext(ctx, filepath.Join(machine, "app"))
	app.Env = []string{"CREDENTIALS_DIRECTORY=" + machine}
	logged, err := app.StderrPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := app.Start(); err != nil {
		t.Fatal(err)
	}
	first, _ := bufio.NewReader(logged).ReadString('\n')
	stop()
	app.Wait()
	if !strings.Contains(first, "waiting: node: in no cluster yet") {
		t.Errorf("the example says: %s", first)
	}
}
