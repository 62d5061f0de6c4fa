package replog

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/raft"
	"go.etcd.io/bbolt"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// agedLog stores entries and deletes old ones, in several rounds. It returns the file as it was
// after each round: with trees of several levels, entries of several pages, and pages of all ages.
func agedLog(t *testing.T, path string, rng *rand.Rand) (times [][]byte) {
	t.Helper()
	store, err := openBoltStore(path, false)
	if err != nil {
		t.Fatal(err)
	}
	defer store.Close()
	next, first := uint64(1), uint64(1)
	for range 6 {
		for range 40 {
			var entries []*raft.Log
			for range 1 + rng.IntN(20) {
				data := make([]byte, rng.IntN(900))
				if rng.IntN(40) == 0 {
					data = make([]byte, 5000+rng.IntN(20000))
				}
				for i := range data {
					data[i] = byte(rng.Uint32())
				}
				entries = append(entries, &raft.Log{Index: next, Term: 1, Data: data})
				next++
			}
			if err := store.StoreLogs(entries); err != nil {
				t.Fatal(err)
			}
			if err := store.SetUint64([]byte("CurrentTerm"), next); err != nil {
				t.Fatal(err)
			}
		}
		content, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		times = append(times, content)
		last := first + (next-first)*3/4
		if err := store.DeleteRange(first, last); err != nil {
			t.Fatal(err)
		}
		first = last + 1
	}
	return times
}

// A log's file with pages of different ages, or with damaged pages, opens or is refused with its
// path. bbolt must never read a page that makes it panic where nobody can catch it, or loop for
// ever.
func TestALogOfSeveralTimesIsNoPanic(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	if testing.Short() {
		t.Skip("takes long")
	}
	rng := rand.New(rand.NewPCG(1, 2))
	path := filepath.Join(t.TempDir(), "log.db")
	times := agedLog(t, path, rng)
	size := os.Getpagesize()
	page := func(content []byte, i int) []byte { return content[i*size : (i+1)*size] }
	opened, refused := 0, 0
	for try := range 600 {
		old, file := times[rng.IntN(len(times))], bytes.Clone(times[rng.IntN(len(times))])
		for i := 2; i < len(file)/size; i++ {
			if i < len(old)/size && rng.IntN(1+try%8) == 0 {
				copy(page(file, i), page(old, i))
			}
		}
		switch i := 2 + rng.IntN(len(file)/size-2); try % 4 {
		case 1: // a page from another place
			copy(page(file, i), page(file, 2+rng.IntN(len(file)/size-2)))
			binary.LittleEndian.PutUint64(page(file, i), uint64(i))
		case 2: // a few bytes
			for range 8 {
				page(file, i)[rng.IntN(64)] = byte(rng.Uint32())
			}
			binary.LittleEndian.PutUint64(page(file, i), uint64(i))
		}
		if err := os.WriteFile(path, file, 0o600); err != nil {
			t.Fatal(err)
		}
		store, err := openBoltStore(path, false)
		if err == nil {
			opened++
			store.Close()
			continue
		}
		refused++
		if damage := (*DamagedLogError)(nil); !errors.As(err, &damage) || damage.Path != path {
			t.Fatalf("try %d: %v", try, err)
		}
	}
	t.Logf("%d opened, %d refused", opened, refused)
	if opened == 0 || refused == 0 {
		t.Errorf("%d opened, %d were refused", opened, refused)
	}
}

// What bbolt wrote never counts as damaged, whatever its age, and bbolt's own check agrees.
func TestAnAgedLogIsWhole(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "log.db")
	for i, content := range agedLog(t, path, rand.New(rand.NewPCG(3, 4))) {
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
		store, err := openBoltStore(path, false)
		if err != nil {
			t.Fatalf("round %d: %v", i, err)
		}
		store.Close()
		file, err := bbolt.Open(path, 0o600, nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := file.View(func(tx *bbolt.Tx) error {
			for err := range tx.Check() {
				return fmt.Errorf("bbolt's own check: %w", err)
			}
			return nil
		}); err != nil {
			t.Errorf("round %d: %v", i, err)
		}
		file.Close()
	}
}

// craft makes the page with this number, of the kind that flags say. Each element is given by its
// words.
func craft(id uint64, flags uint16, elements ...[4]uint32) []byte {
	content := binary.LittleEndian.AppendUint64(nil, id)
	content = binary.LittleEndian.AppendUint16(content, flags)
	content = binary.LittleEndian.AppendUint16(content, uint16(len(elements)))
	content = binary.LittleEndian.AppendUint32(content, 0)
	for _, e := range elements {
		for _, word := range e {
			content = binary.LittleEndian.AppendUint32(content, word)
		}
	}
	return append(content, "abcd"...)
}

// The error names each kind of damage to a page.
func TestWhatIsWrongWithAPageIsSaid(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		content []byte
		within  keyRange
		says    string
	}{
		"whole":             {craft(2, leafPageFlag, [4]uint32{0, 32, 1, 1}, [4]uint32{0, 18, 1, 1}), keyRange{[]byte("a"), []byte("d")}, ""},
		"empty leaf":        {craft(2, leafPageFlag), keyRange{}, ""},
		"empty branch":      {craft(2, branchPageFlag), keyRange{}, "branch page is empty"},
		"meta":              {craft(2, 4), keyRange{}, "neither branch nor leaf"},
		"count":             {craft(2, leafPageFlag, [4]uint32{0, 16, 1, 1})[:24], keyRange{}, "too small"},
		"value beyond":      {craft(2, leafPageFlag, [4]uint32{0, 16, 1, 4}), keyRange{}, "beyond the end of the page"},
		"value far beyond":  {craft(2, leafPageFlag, [4]uint32{0, 1<<32 - 1, 1<<32 - 1, 1<<32 - 1}), keyRange{}, "beyond the end of the page"},
		"branch key beyond": {craft(2, branchPageFlag, [4]uint32{16, 5, 3, 0}), keyRange{}, "beyond the end of the page"},
		"flags":             {craft(2, leafPageFlag, [4]uint32{2, 16, 1, 1}), keyRange{}, "unknown flags"},
		"twice":             {craft(2, leafPageFlag, [4]uint32{0, 32, 1, 1}, [4]uint32{0, 16, 1, 1}), keyRange{}, "out of order"},
		"descending":        {craft(2, leafPageFlag, [4]uint32{0, 33, 1, 1}, [4]uint32{0, 16, 1, 1}), keyRange{}, "out of order"},
		"too low":           {craft(2, leafPageFlag, [4]uint32{0, 16, 1, 1}), keyRange{low: []byte("b")}, "out of order"},
		"too high":          {craft(2, leafPageFlag, [4]uint32{0, 16, 1, 1}), keyRange{high: []byte("a")}, "out of order"},
	} {
		_, err := parsePage(test.content, test.within)
		if (err == nil) != (test.says == "") || err != nil && !strings.Contains(err.Error(), test.says) {
			t.Errorf("%s: %v", name, err)
		}
	}
}
