package backup

import (
	"testing"
	"time"
)

func TestTheLastBackupBeforeARestoreIsNotThinnedOut(t *testing.T) {
	var files []file
	now := time.Now()
	for i, incarnation := range []uint64{1, 1, 2, 2} {
		files = append(files, file{made: now.Add(time.Duration(i-4) * time.Minute), incarnation: incarnation})
	}
	if drop := firstToGo(files, time.Hour, now); drop != 2 {
		t.Errorf("file %d goes first", drop)
	}
}
