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
	// countsFile has the counts, for a start at which no member knows them: the time of writing in
	// Unix milliseconds, and then each Count, as a sequence of CBOR items.
	countsFile   = "uses"
	saveInterval = 5 * time.Second
)

// saveState is what is known of the last attempt to write the file.
type saveState struct {
	at      time.Time
	version uint64 // of the ledger in the file
	failed  bool
}

// save writes the counts if they have changed.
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
		l.node.Logger().Warn("limits: the counts of uses cannot be written: they are lost if all nodes stop", "reason", err)
	}
	last.failed = err != nil
}

func (l *Limiter) load() error {
	rest, err := l.node.Files().Read(countsFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	var written int64
	if err == nil {
		rest, err = local.WireDecoder.UnmarshalFirst(rest, &written)
	}
	elapsed := uint64(max(0, l.node.Now().Sub(time.UnixMilli(written)).Milliseconds())) // the clock may have been put back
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
