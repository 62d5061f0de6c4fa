package limit

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/local"
)

// The ledger holds in memory how many operations currently count against each rate limit. This file
// persists those counts, so that they survive a restart of all members.
//
// The ledger has a version number, which changes whenever a count is added or increased. By comparing
// versions, save detects whether there is anything new to write.

const (
	// countsFile is a sequence of CBOR items: the time of writing in Unix milliseconds, followed by each Count.
	countsFile   = "uses"
	saveInterval = 5 * time.Second
)

// saveState describes the most recent call to save.
type saveState struct {
	at      time.Time
	version uint64 // the ledger version that was last written successfully
	failed  bool
}

// save removes the expired counts from the ledger, writes the rest to countsFile, and updates last. It skips the
// write if no count has been added or increased. It logs only the first of consecutive failures.
func (l *Limiter) save(last *saveState) {
	last.at = time.Now()
	version := l.ledger.sweep(last.at)
	if version == last.version {
		return
	}
	snapshot := l.ledger.changes(CountsRequest{} /* all counts */, math.MaxInt /* pageSize */, last.at)
	if err := l.writeCounts(snapshot.Counts); err != nil {
		if !last.failed {
			l.node.Logger().Warn("limits: cannot save the rate limit counters; they will be lost if all nodes stop: "+
				"check this node's disk",
				"reason", err)
		}
		last.failed = true
		return
	}
	last.version = snapshot.Next.After // the ledger's version at the time of the snapshot
	last.failed = false
}

// writeCounts replaces the content of countsFile.
func (l *Limiter) writeCounts(counts []Count) error {
	var content bytes.Buffer
	encoder := local.WireEncoder.NewEncoder(&content)
	if err := encoder.Encode(l.node.Now().UnixMilli()); err != nil {
		return err
	}
	for _, count := range counts {
		if err := encoder.Encode(count); err != nil {
			return err
		}
	}
	return l.node.Files().Write(countsFile, content.Bytes())
}

// load merges the unexpired counts from countsFile into the ledger. If the file is damaged, it merges the counts
// that precede the damage and returns an error.
func (l *Limiter) load() error {
	counts, err := l.readCounts()
	l.ledger.merge(counts, time.Now())
	if err != nil {
		return fmt.Errorf("%s: %w", countsFile, err)
	}
	return nil
}

// readCounts returns the unexpired counts in countsFile. With an error, it returns those decoded so far.
func (l *Limiter) readCounts() ([]Count, error) {
	content, err := l.node.Files().Read(countsFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	var writtenAt int64
	rest, err := local.WireDecoder.UnmarshalFirst(content, &writtenAt)
	if err != nil {
		return nil, err
	}

	// Count.Left is the number of milliseconds from the time of writing until the count expires, so the file's
	// age must be subtracted. The age counts as zero if the clock has been set back.
	ageMillis := uint64(max(0, l.node.Now().Sub(time.UnixMilli(writtenAt)).Milliseconds()))
	var counts []Count
	for len(rest) > 0 {
		var count Count
		if rest, err = local.WireDecoder.UnmarshalFirst(rest, &count); err != nil {
			return counts, err
		}
		if count.Left > ageMillis {
			count.Left -= ageMillis
			counts = append(counts, count)
		}
	}
	return counts, nil
}
