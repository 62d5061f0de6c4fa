//go:build pkcs11

package pcsc

import (
	"errors"
	"os"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
)

// identityTTL is how long a search trusts the cached identity of a card other than the one it wants. An
// unchanged event count does not prove that the card is the same, because the count starts again at 0
// when pcscd restarts or the reader is plugged in again.
const identityTTL = time.Minute

// identities caches the identities of the cards that this process has queried, so that a node which
// searches for its missing card does not query the other cards repeatedly.
var identities identityCache

// identityCache stores the result of the most recent query of the card in each reader.
type identityCache struct {
	mu     sync.Mutex
	socket string               // identifies the pcscd to which the entries belong
	last   map[string]candidate // keyed by reader name
}

// fillAndPrune copies the cached identities into candidates. It evicts the entry of each reader that is
// missing, is empty or has a different event count.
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

// store caches the identity of the card in s and sets s.identifiedAt. fillAndPrune must have run before.
// The only error that is cached is hsm.ErrUnsupported, and only if the ATR is not that of a
// SmartCard-HSM: a card with that ATR may respond correctly later.
func (m *identityCache) store(s *candidate) {
	if s.Err != nil && (s.LooksRight() || !errors.Is(s.Err, hsm.ErrUnsupported)) {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	s.identifiedAt = time.Now()
	m.last[s.Name] = *s
}
