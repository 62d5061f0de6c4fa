package backuppolicy

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"
)

func TestTheLastBackupBeforeARestoreIsNotThinnedOut(t *testing.T) {
	var files []File
	for i, incarnation := range []uint64{1, 1, 2, 2} {
		files = append(files, File{Time: time.Unix(int64(60*i), 0), Incarnation: incarnation})
	}
	for keep := 1; keep <= 3; keep++ {
		if expired := (Retention{time.Hour, keep}).Expired(files); !slices.Equal(expired, files[2:3]) {
			t.Errorf("keep %d: %v expired", keep, expired)
		}
	}
}

// A directory with backups after random changes has all the files of one without them, and at most one more than Keep.
func TestChangesNeverDisplaceTheScheduledHistory(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 50 {
		r, changeEvery := Retention{time.Hour, 1 + random.IntN(5)}, 1+random.IntN(90)
		var files, history []File
		for minute := range 600 {
			f := File{Time: time.Unix(int64(60*minute), 0)}
			due := r.IsDue(files, f.Time)
			if due != (minute%60 == 0) {
				t.Fatalf("%+v: due is %v in minute %d", r, due, minute)
			}
			if due {
				history = append(history[max(0, len(history)+1-r.Keep):], f)
			} else if random.IntN(changeEvery) != 0 {
				continue
			}
			files = append(files, f)
			expired := r.Expired(files)
			files = slices.DeleteFunc(files, func(f File) bool { return slices.Contains(expired, f) })
			isMissing := func(f File) bool { return !slices.Contains(files, f) }
			if isMissing(f) || slices.ContainsFunc(history, isMissing) || len(files) > r.Keep+1 {
				t.Fatalf("%+v, minute %d: retained %v, want %v and the newest", r, minute, files, history)
			}
		}
	}
}

// A member that sends a false incarnation must not make every other file look like the last one before a restore.
func TestOneFileOfEachIncarnationIsRetained(t *testing.T) {
	var files []File
	for i := range 10 {
		files = append(files, File{Time: time.Unix(int64(i), 0), Incarnation: uint64(1 + i%2)})
	}
	if expired := (Retention{time.Hour, 1}).Expired(files); !slices.Equal(expired, files[1:8]) {
		t.Errorf("%v expired", expired)
	}
}

// retainedAfter returns the names of the files that remain after a year of daily backups follows the given ones.
func retainedAfter(files []File, daily File) (names []string) {
	r := Retention{24 * time.Hour, 3}
	for day := range 365 {
		daily.Time, daily.Index = time.Unix(0, 0).AddDate(0, 0, 1+day), daily.Index+1
		files = append(files, daily)
		expired := r.Expired(files)
		files = slices.DeleteFunc(files, func(f File) bool { return slices.Contains(expired, f) })
	}
	for _, f := range files[:len(files)-r.Keep] {
		names = append(names, f.Name)
	}
	return names
}

func TestEachMembersLastBackupOfAnIncarnationNeverExpires(t *testing.T) {
	files := []File{
		{Name: "a early", Member: "a", Incarnation: 1, Index: 5},
		{Name: "b last", Member: "b", Incarnation: 1, Index: 9},
		{Name: "b misdated", Member: "b", Incarnation: 1, Index: 6},
		{Name: "a last", Member: "a", Incarnation: 1, Index: 7},
		{Name: "no member", Incarnation: 1, Index: 8},
		{Name: "a second", Member: "a", Incarnation: 2, Index: 3},
	}
	want := []string{"b last", "a last", "a second"}
	if got := retainedAfter(files, File{Member: "a", Incarnation: 3}); !slices.Equal(got, want) {
		t.Errorf("retained %q, want %q", got, want)
	}
}

func TestInventedIncarnationsDisplaceOnlyTheLiarsFiles(t *testing.T) {
	files := []File{{Name: "honest", Member: "a", Incarnation: 1}}
	for i := range uint64(100) {
		files = append(files, File{Name: "false", Member: "liar", Incarnation: 1 + i})
	}
	want := append([]string{"honest"}, slices.Repeat([]string{"false"}, MaxIncarnations-1)...)
	if got := retainedAfter(files, File{Member: "liar", Incarnation: 101}); !slices.Equal(got, want) {
		t.Errorf("retained %q, want %q", got, want)
	}
}
