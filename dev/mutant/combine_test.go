package mutant

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
)

const program = `package main

import "fmt"

type list[T any] struct{ items []T }

func (l *list[T]) add(_ int, items ...T) {
	l.items = append(l.items, items...)
}

func first[T any, U comparable](a T, _, b U) (T, bool) {
	same := b == b
	return a, same
}

const greeting = "hello"

func main() {
	var l list[string]
	l.add(1, "a", "b")
	word, same := first(greeting, 1, 2)
	fmt.Println(len(l.items), word, same)
}
`

// One program is each of its mutants, and the original. A mutant outside a function body, and
// one that calls recover, is left out.
func TestCombine(t *testing.T) {
	folder := t.TempDir()
	path := filepath.Join(folder, "main.go")
	for name, text := range map[string]string{path: program, filepath.Join(folder, "go.mod"): "module example\n\ngo 1.27\n"} {
		if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	mutants := []Mutant{
		{file: path, old: "\tl.items = append(l.items, items...)\n", new: ""},
		{file: path, old: "\tsame := b == b\n", new: "\tsame := b != b\n"},
		{file: path, old: "const greeting = \"hello\"\n", new: "const greeting = \"bye\"\n"},
		{file: path, old: "\tsame := b == b\n", new: "\tsame := recover() != nil\n"},
		{file: path, old: "\treturn a, same\n", new: "\treturn *new(T), same\n"},
	}
	files, combined, err := Combine(mutants)
	if err != nil {
		t.Fatal(err)
	}
	overlay, err := OverlayAll(t.TempDir(), files)
	if err != nil {
		t.Fatal(err)
	}
	binary := filepath.Join(folder, "program")
	build := exec.Command("go", "build", "-modfile=", "-overlay", overlay, "-o", binary)
	build.Dir = folder
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	for number, want := range map[string]string{"": "2 hello true", "0": "0 hello true", "1": "2 hello false", "2": "2 hello true", "4": "2  true"} {
		run := exec.Command(binary)
		run.Env = append(os.Environ(), EnvVar+"="+number)
		out, err := run.Output()
		if got := strings.TrimSuffix(string(out), "\n"); err != nil || got != want {
			t.Errorf("mutant %q: %q, %v, want %q", number, got, err, want)
		}
		if i, err := strconv.Atoi(number); err == nil && combined[i] != slices.Contains([]int{0, 1, 4}, i) {
			t.Errorf("mutant %d: combined is %v", i, combined[i])
		}
	}
	if combined[3] {
		t.Error("a mutant that calls recover was combined")
	}
}
