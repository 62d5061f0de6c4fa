package lastuse

import (
	"bytes"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/node/internal/local"
)

// The most versions whose last use, and whose last refusal, a node remembers.
const (
	maxUsed    = 1 << 17
	maxRefused = 1 << 12
)

// record is what one node remembers. Refusals have their own table, so that they displace no use.
type record struct {
	started       int64 // Unix milliseconds
	used, refused *table
	saved         atomic.Bool // the file has all events
}

func newRecord(started int64) *record {
	return &record{started: started, used: newTable(maxUsed), refused: newTable(maxRefused)}
}

func (r *record) add(e Event) {
	if e.Refused {
		r.refused.put(e)
	} else {
		r.used.put(e)
	}
	if r.saved.Load() { // most uses only read, so that processors do not contend for the flag
		r.saved.Store(false)
	}
}

// since returns the time after which no use was forgotten. Call it after reading the events that it is to describe.
func (r *record) since() int64 { return max(r.started, r.used.newestEvicted()) }

const fileFormat = 1

// header is the first CBOR item of the file. The events follow it.
type header struct {
	Format int   `cbor:"1,keyasint"`
	Since  int64 `cbor:"2,keyasint"`
	Events int   `cbor:"3,keyasint"`
}

func (r *record) encode() ([]byte, error) {
	var events bytes.Buffer
	encoder, count := local.WireEncoder.NewEncoder(&events), 0
	for _, t := range []*table{r.used, r.refused} {
		for e := range t.all {
			if err := encoder.Encode(e); err != nil {
				return nil, err
			}
			count++
		}
	}
	first, err := local.WireEncoder.Marshal(header{fileFormat, r.since(), count})
	return append(first, events.Bytes()...), err
}

func decode(content []byte) (*record, error) {
	var h header
	rest, err := local.WireDecoder.UnmarshalFirst(content, &h)
	if err != nil {
		return nil, err
	}
	if h.Format != fileFormat {
		return nil, fmt.Errorf("it has format %d, and this build reads %d", h.Format, fileFormat)
	}
	r := newRecord(h.Since)
	for range h.Events {
		var e Event
		if rest, err = local.WireDecoder.UnmarshalFirst(rest, &e); err != nil {
			return nil, err
		}
		r.add(e)
	}
	if len(rest) > 0 {
		return nil, errors.New("it has data after its last event")
	}
	r.saved.Store(true)
	return r, nil
}
