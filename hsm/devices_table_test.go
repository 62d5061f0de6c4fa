package hsm_test

import (
	"bytes"
	"crypto"
	"errors"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
)

var update = flag.Bool("update", false, "write the table in testdata/operations.md again")

const updateCommand = "make generate TEST=TestDevicesTableWithTokens"

const (
	devicesFile = "testdata/operations.md"
	tableBegin  = "<!-- measured: begin -->\n"
	tableEnd    = "<!-- measured: end -->\n"
)

// checkDevicesTable checks that the table in testdata/operations.md shows what the devices do: every
// operation with every type and size of key. It does not cover physical cards. Without tokenKinds,
// the last column is not checked.
func checkDevicesTable(t *testing.T, tokenKinds ...kind) {
	if *update && len(tokenKinds) == 0 {
		t.Fatal("-update wants -tags pkcs11, and Linux: else a column would be lost")
	}
	kinds := append([]kind{{"soft", openSoft}, {"smartcard-hsm, emulated card", openCard}}, tokenKinds...)
	columns := make([][]line, len(kinds))
	t.Run("measure", func(t *testing.T) {
		for i, k := range kinds {
			t.Run(k.name, func(t *testing.T) {
				// Tokens are found through the environment, which parallel tests cannot set.
				if i < len(kinds)-len(tokenKinds) {
					t.Parallel()
				}
				columns[i] = measure(t, k.open(t))
			})
		}
	})
	if t.Failed() {
		return
	}
	content, err := os.ReadFile(devicesFile)
	if err != nil {
		t.Fatal(err)
	}
	before, rest, begins := bytes.Cut(content, []byte(tableBegin))
	was, after, ends := bytes.Cut(rest, []byte(tableEnd))
	if !begins || !ends {
		t.Fatalf("%s lacks the lines %q and %q", devicesFile, tableBegin, tableEnd)
	}
	measured := tableRows(columns)
	if *update {
		table := formatTable(kinds, mergeKeyTypes(measured))
		content = slices.Concat(before, []byte(tableBegin), table, []byte(tableEnd), after)
		if err := os.WriteFile(devicesFile, content, 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}
	documented := parseTable(string(was))
	if len(documented) != len(measured) {
		t.Fatalf("%s has %d operations, want %d: run %s", devicesFile, len(documented), len(measured), updateCommand)
	}
	for _, row := range measured {
		matches := func(other []string) bool { return len(other) >= len(row) && slices.Equal(other[:len(row)], row) }
		if !slices.ContainsFunc(documented, matches) {
			t.Errorf("%s is out of date: run %s\nmeasured: %q", devicesFile, updateCommand, row)
		}
	}
}

// kind is a kind of device. open returns one that has a DKEK and is logged in.
type kind struct {
	name string
	open func(t *testing.T) hsm.Device
}

// line is the outcome of one operation with keys of one type.
type line struct{ keyType, operation, outcome string }

// tableRows returns a row for each key type and operation. Its cells are the type, the operation and each device's
// outcome.
func tableRows(columns [][]line) (rows [][]string) {
	keyType := ""
	for _, first := range columns[0] {
		if first.keyType == keyType {
			continue
		}
		keyType = first.keyType
		var all []line // of this type; a device that refuses to make a key tries nothing else
		for _, column := range columns {
			if of := ofType(column, keyType); len(of) > len(all) {
				all = of
			}
		}
		for _, l := range all {
			cells := []string{l.keyType, l.operation}
			for _, column := range columns {
				// A refusal that named the type would prevent mergeKeyTypes from merging the row.
				cells = append(cells, strings.ReplaceAll(outcomeOf(column, l), keyType+" keys", "such keys"))
			}
			rows = append(rows, cells)
		}
	}
	return rows
}

// mergeKeyTypes merges the rows of adjacent key types for which every operation has the same outcomes. The first cell
// of a merged row lists the types.
func mergeKeyTypes(rows [][]string) (merged [][]string) {
	sameOutcomes := func(a, b []string) bool { return slices.Equal(a[1:], b[1:]) }
	var previous [][]string
	for len(rows) > 0 {
		count := 1
		for count < len(rows) && rows[count][0] == rows[0][0] {
			count++
		}
		current := rows[:count]
		rows = rows[count:]
		if !slices.EqualFunc(previous, current, sameOutcomes) {
			merged = append(merged, current...)
			previous = current
			continue
		}
		for _, row := range previous {
			row[0] += ", " + current[0][0]
		}
	}
	return merged
}

func formatTable(kinds []kind, rows [][]string) []byte {
	head, rule := []string{"key", "operation"}, []string{"---", "---"}
	for _, k := range kinds {
		head, rule = append(head, k.name), append(rule, "---")
	}
	var out bytes.Buffer
	for _, cells := range slices.Concat([][]string{head, rule}, rows) {
		fmt.Fprintf(&out, "| %s |\n", strings.Join(cells, " | "))
	}
	return out.Bytes()
}

// parseTable reverses formatTable and mergeKeyTypes, apart from the order of the rows.
func parseTable(table string) (rows [][]string) {
	const headerLines = 2
	lines := slices.Collect(strings.Lines(table))
	for _, text := range lines[min(headerLines, len(lines)):] {
		cells := strings.Split(strings.Trim(text, "| \n"), " | ")
		for keyType := range strings.SplitSeq(cells[0], ", ") {
			rows = append(rows, append([]string{keyType}, cells[1:]...))
		}
	}
	return rows
}

func ofType(column []line, keyType string) (of []line) {
	for _, l := range column {
		if l.keyType == keyType {
			of = append(of, l)
		}
	}
	return of
}

func outcomeOf(column []line, wanted line) string {
	for _, l := range column {
		if l.keyType == wanted.keyType && l.operation == wanted.operation {
			return l.outcome
		}
	}
	return "no key"
}

// notTypes are key types that were asked for but do not exist here, so all devices refuse them
// in the same way.
var notTypes = []hsm.KeyType{"rsa-1536", "ecdsa-brainpoolp320r1", "x25519", "ed448"}

func measure(t *testing.T, device hsm.Device) []line {
	m := &meter{t: t, device: device}
	for _, keyType := range slices.Concat(hsm.KeyTypes(), notTypes) {
		m.keyType = keyType
		m.key()
	}
	m.keyType = "none"
	_, err := device.Random(t.Context(), hsm.MaxRandom)
	m.say(fmt.Sprintf("random, up to %d bytes", hsm.MaxRandom), outcome(err))
	return m.lines
}

// outcome returns the text of a cell: an error's text without the device's name.
func outcome(err error) string {
	if err == nil {
		return "works"
	}
	var known *hsm.Error
	if !errors.As(err, &known) {
		return "FAILS: " + err.Error() // so that somebody investigates
	}
	text := "refused: " + known.Err.Error()
	// The list of the device's types would repeat the table.
	if reason, _, _ := strings.Cut(known.Detail, ", only "); reason != "" {
		text += ": " + reason
	}
	return text
}

// meter measures one device.
type meter struct {
	t       *testing.T
	device  hsm.Device
	keyType hsm.KeyType
	lines   []line
}

func (m *meter) say(operation, outcome string) {
	name := string(m.keyType)
	if m.keyType.Legacy() {
		name += " (legacy)"
	}
	m.lines = append(m.lines, line{name, operation, outcome})
}

// hashes are the hashes that were asked for. The last two need the legacy permission.
var hashes = []struct {
	name string
	hash crypto.Hash
}{{"SHA-256", crypto.SHA256}, {"SHA-384", crypto.SHA384}, {"SHA-512", crypto.SHA512}, {"SHA-1", crypto.SHA1}, {"MD5", crypto.MD5}}

// byHash returns the cell of an operation that is tried with every hash.
func byHash(try func(crypto.Hash) error) string {
	var works []string
	refused := ""
	for _, h := range hashes {
		if err := try(h.hash); err != nil {
			refused += "; with " + h.name + " " + outcome(err)
			continue
		}
		works = append(works, h.name)
	}
	if len(works) == 0 {
		return strings.TrimPrefix(refused, "; ")
	}
	return "works with " + strings.Join(works, ", ") + refused
}
