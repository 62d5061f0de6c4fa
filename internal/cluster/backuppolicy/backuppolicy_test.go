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
