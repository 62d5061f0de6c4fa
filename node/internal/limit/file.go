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

const (
	// countsFile persists the counts, so that they survive a restart of all members. It is a sequence of CBOR
	// items: the time of writing in Unix milliseconds, followed by each Count.
	countsFile   = "uses"
	saveInterval = 5 * time.Second
)

// saveState describes the most recent call to save.
type saveState struct {
	at      time.Time
	version uint64 // the ledger version that was last written successfully
	failed  bool
}

// save prunes the ledger, writes it to countsFile if its version has changed, and updates last. It logs only the
// first of consecutive failures.
func (l *Limiter) save(last *saveState) {
	last.at = time.Now()
	if l.ledger.sweep(last.at) == last.version {
		return
	}
	all := l.ledger.changes(CountsRequest{}, math.MaxInt, last.at)
	var content bytes.Buffer
	encoder := local.WireEncoder.NewEncoder(&content)
	err := encoder.Encode(l.node.Now().UnixMilli())
	for _, c := range all.Counts {
		err = errors.Join(err, encoder.Encode(c))
	}
	if err == nil {
		err = l.node.Files().Write(countsFile, content.Bytes())
	}
	if err == nil {
		last.version = all.Next.After
	} else if !last.failed {
		l.node.Logger().Warn("limits: the counts of uses cannot be written: they are lost if all nodes stop",
			"reason", err)
	}
	last.failed = err != nil
}

// load merges the unexpired counts from countsFile into the ledger. If the file is damaged, it merges the counts
// that precede the damage and returns an error.
func (l *Limiter) load() error {
	rest, err := l.node.Files().Read(countsFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	var written int64
	if err == nil {
		rest, err = local.WireDecoder.UnmarshalFirst(rest, &written)
	}

	// The difference is negative if the clock has been set back.
	elapsed := uint64(max(0, l.node.Now().Sub(time.UnixMilli(written)).Milliseconds()))
	var counts []Count
	for err == nil && len(rest) > 0 {
		var c Count
		if rest, err = local.WireDecoder.UnmarshalFirst(rest, &c); err == nil && c.Left > elapsed {
			c.Left -= elapsed
			counts = append(counts, c)
		}
	}
	l.ledger.merge(counts, time.Now())
	if err != nil {
		return fmt.Errorf("%s: %w", countsFile, err)
	}
	return nil
}
