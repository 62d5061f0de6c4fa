//go:build pkcs11

package pcsc

import (
	"errors"
	"os"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
)

// identityTTL is how long a search for one card trusts the cached identities of the other cards. An
// unchanged event count does not prove that the card is the same, because the count starts again at 0
// when pcscd restarts or the reader is plugged in again.
const identityTTL = time.Minute

// identities caches the identities of the cards that this process has queried, so that a node which
// searches for its missing card does not query the other cards repeatedly.
var identities identityCache

// identityCache stores the identity of the card in each reader: its serial, or the fact that it is not a
// SmartCard-HSM. An entry is valid only while the reader's event count is unchanged. That is the number of
// card insertions and removals, as counted by pcscd, the PC/SC daemon.
type identityCache struct {
	mu      sync.Mutex
	socket  string               // the socket path of the pcscd to which the entries belong
	entries map[string]candidate // keyed by reader name
}

// fillAndPrune copies the cached identities into candidates. It evicts the entry of each reader that is
// missing, is empty or has a different event count.
func (c *identityCache) fillAndPrune(candidates []candidate) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if socket := os.Getenv(socketVariable); socket != c.socket {
		c.socket, c.entries = socket, nil
	}
	valid := map[string]candidate{}
	for i := range candidates {
		reader := &candidates[i]
		if cached, ok := c.entries[reader.Name]; ok && reader.Occupied && reader.events == cached.events {
			reader.Reader, reader.identifiedAt = cached.Reader, cached.identifiedAt
			valid[reader.Name] = cached
		}
	}
	c.entries = valid
}

// store caches the identity of the card in reader and sets reader.identifiedAt. fillAndPrune must have
// run before, because it allocates the map.
func (c *identityCache) store(reader *candidate) {
	// A failed query is cached only for another kind of card. LooksRight means that the card's answer
	// to reset is that of a SmartCard-HSM, and such a card may respond correctly later.
	isOtherKind := errors.Is(reader.Err, hsm.ErrUnsupported) && !reader.LooksRight()
	if reader.Err != nil && !isOtherKind {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	reader.identifiedAt = time.Now()
	c.entries[reader.Name] = *reader
}
