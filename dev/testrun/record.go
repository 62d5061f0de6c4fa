package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

type outcome string

const (
	passed       outcome = "passed"
	failed       outcome = "failed"
	skipped      outcome = "skipped"
	untilAll     outcome = "until all" // the test, or a subtest, belongs to that tier
	untilRelease outcome = "until release"
)

// result is a line of the record: what became of a top-level test.
type result struct {
	Package, Test string
	Mode          string `json:",omitempty"`
	Outcome       outcome
	Seconds       float64
}

// readRecord returns no results if there is no such file.
func readRecord(path string) ([]result, error) {
	content, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	var results []result
	for line := range bytes.Lines(content) {
		var r result
		if err := json.Unmarshal(line, &r); err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
		results = append(results, r)
	}
	return results, nil
}

// appendRecord writes once, so that runs side by side can share a record.
func appendRecord(path string, results []result) error {
	if path == "" {
		return nil
	}
	var lines bytes.Buffer
	for _, r := range results {
		if err := json.NewEncoder(&lines).Encode(r); err != nil {
			return err
		}
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	if err != nil {
		return err
	}
	_, err = file.Write(lines.Bytes())
	return errors.Join(err, file.Close())
}

func printCounts(out io.Writer, results []result) {
	count := make(map[outcome]int)
	for _, r := range results {
		count[r.Outcome]++
	}
	fmt.Fprintf(out, "%d passed, %d failed, %d skipped\n", count[passed], count[failed],
		len(results)-count[passed]-count[failed])
	if count[untilAll] > 0 {
		fmt.Fprintf(out, "%d of the skipped tests need other programs, root or more time: make test-all runs them\n",
			count[untilAll])
	}
}

func printSlowest(out io.Writer, results []result, number int) error {
	if len(results) == 0 {
		return errors.New("no tests are recorded: make test records them")
	}
	slices.SortStableFunc(results, func(a, b result) int { return cmp.Compare(b.Seconds, a.Seconds) })
	for _, r := range results[:min(number, len(results))] {
		fmt.Fprintln(out, strings.TrimRight(fmt.Sprintf("%7.1f s  %s %s %s", r.Seconds,
			strings.TrimPrefix(r.Package, module), r.Test, r.Mode), " "))
	}
	return nil
}

const module = "github.com/keycustodian/keycustodian/"
