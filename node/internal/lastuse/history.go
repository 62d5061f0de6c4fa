package lastuse

import (
	"bytes"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/node/internal/local"
)

// These are the maximum numbers of key versions for which a node retains the last use and the last refusal.
const (
	maxUsed    = 1 << 17
	maxRefused = 1 << 12
)

// A history holds the latest requests that one node received for each key version: the last successful use, and the
// last refusal. A full table evicts its oldest events. Refusals have their own table, so that they cannot evict uses.
type history struct {
	started       int64 // the start of the history, in Unix milliseconds
	used, refused *table
	saved         atomic.Bool // false if an event was added since the last save started, or that save failed
	urgent        atomic.Bool // one of those events is not a repeat: see [table.put]
}

func newHistory(started int64) *history {
	return &history{started: started, used: newTable(maxUsed), refused: newTable(maxRefused)}
}

func (h *history) add(e Event) {
	events := h.used
	if e.Refused {
		events = h.refused
	}
	if isRepeat := events.put(e); !isRepeat {
		h.urgent.Store(true)
	}
	if h.saved.Load() { // avoid a write on most calls, so that CPUs do not contend for the cache line
		h.saved.Store(false)
	}
}

// completeSince returns the time, in Unix milliseconds, after which the history is complete: every key version that was
// used later has an event. Call it after reading the events, so that it accounts for concurrent evictions.
func (h *history) completeSince() int64 { return max(h.started, h.used.newestEvicted()) }

// fileFormat is the format version of the file in which a node saves its history.
const fileFormat = 1

// header is the first CBOR item of the file. The events follow it.
type header struct {
	Format int   `cbor:"1,keyasint"`
	Since  int64 `cbor:"2,keyasint"` // see history.completeSince
	Events int   `cbor:"3,keyasint"` // the number of events that follow
}

// encode returns the content of the history's file: a header, then the uses, then the refusals.
func (h *history) encode() ([]byte, error) {
	var events bytes.Buffer
	encoder := local.WireEncoder.NewEncoder(&events)
	count := 0
	for _, t := range []*table{h.used, h.refused} {
		for e := range t.all {
			if err := encoder.Encode(e); err != nil {
				return nil, err
			}
			count++
		}
	}
	head := header{Format: fileFormat, Since: h.completeSince(), Events: count}
	encodedHeader, err := local.WireEncoder.Marshal(head)
	return append(encodedHeader, events.Bytes()...), err
}

// decode parses the output of [history.encode].
func decode(content []byte) (*history, error) {
	var head header
	rest, err := local.WireDecoder.UnmarshalFirst(content, &head)
	if err != nil {
		return nil, err
	}
	if head.Format != fileFormat {
		return nil, fmt.Errorf("unsupported file format %d: this build reads format %d", head.Format, fileFormat)
	}
	h := newHistory(head.Since)
	for range head.Events {
		var e Event
		if rest, err = local.WireDecoder.UnmarshalFirst(rest, &e); err != nil {
			return nil, err
		}
		h.add(e)
	}
	if len(rest) > 0 {
		return nil, errors.New("corrupt file: unexpected data after the last event")
	}
	h.saved.Store(true)
	h.urgent.Store(false)
	return h, nil
}
