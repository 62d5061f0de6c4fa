//go:build pkcs11

package pcsc

import (
	"errors"
	"os"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
)

// identityTTL is how long the answer of a card counts while pcscd reports no event of its reader.
// pcscd counts from 0 again after a restart, and for a reader that was unplugged, so that
// another card may have the same count.
const identityTTL = time.Minute

// identities has the answers of all cards that this process has asked. So a node that looks for
// its missing card does not ask the other cards again and again.
var identities identityCache

// identityCache keeps the last answer of the card in each reader.
type identityCache struct {
	mu     sync.Mutex
	socket string               // of the pcscd that has these readers
	last   map[string]candidate // by the reader's name
}

// fillAndPrune adds the earlier answers to the readers, and forgets those of cards that were pulled.
func (m *identityCache) fillAndPrune(candidates []candidate) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if socket := os.Getenv(socketVariable); socket != m.socket {
		m.socket, m.last = socket, nil
	}
	valid := map[string]candidate{}
	for i := range candidates {
		s := &candidates[i]
		if last, ok := m.last[s.Name]; ok && s.Occupied && s.events == last.events {
			s.Reader, s.identifiedAt = last.Reader, last.identifiedAt
			valid[s.Name] = last
		}
	}
	m.last = valid
}

// store keeps the answer of a card. A card with the ATR of a SmartCard-HSM that did not answer as
// one may do so later.
func (m *identityCache) store(s *candidate) {
	if s.Err != nil && (s.LooksRight() || !errors.Is(s.Err, hsm.ErrUnsupported)) {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	s.identifiedAt = time.Now()
	m.last[s.Name] = *s
}
