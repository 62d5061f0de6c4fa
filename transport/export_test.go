package transport

import (
	"bytes"
	"fmt"
	"time"
)

// UpdateMeta replaces the metadata that this node publishes. It does not wait for other members to
// receive the update.
func (g *Gossip) UpdateMeta(meta []byte) error {
	if len(meta) > MaxGossipMetaSize {
		return fmt.Errorf("transport: gossip: metadata must be at most %d bytes, got %d", MaxGossipMetaSize, len(meta))
	}
	g.mu.Lock()
	g.meta = bytes.Clone(meta)
	g.mu.Unlock()

	// UpdateNode queues a broadcast and waits for it to be sent. Its only error is a timeout, after
	// which the broadcast is still sent. Zero would mean no timeout, so pass the smallest one.
	_ = g.list.UpdateNode(time.Nanosecond)
	return nil
}
