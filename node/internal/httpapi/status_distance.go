package httpapi

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/transport"
)

// longestRoundTrip returns the longest measured round-trip time to a member, or 0 if none was measured.
func (s *Server) longestRoundTrip() (trip time.Duration) {
	for _, d := range s.parts.Members.RoundTrips() {
		trip = max(trip, d.RoundTrip)
	}
	return trip
}

// distanceWarning warns about members whose round-trip time is too long for this node's timeouts.
func (s *Server) distanceWarning(w *warnings, view *fsm.View) {
	var far []string
	for _, d := range s.parts.Members.RoundTrips() {
		if d.RoundTrip <= s.node.MaxRoundTrip() {
			continue
		}
		name := local.NormaliseAddress(d.Addr)
		if m, ok := view.Member(d.Node); ok {
			name = m.Name
		}
		far = append(far, fmt.Sprintf("%s (%v)", name, words.Duration(d.RoundTrip)))
	}
	slices.Sort(far)
	setting := "round-trip"
	if local.IsEmbedded() {
		setting = "Config.Timing.RoundTrip"
	}

	// Suggest the longest round-trip time plus 25%, rounded up to a multiple of step.
	const step = 100 * time.Millisecond
	farthest := s.longestRoundTrip()
	hint := fmt.Sprintf("Set %s to %v on every member, and restart them one by one",
		setting, min((farthest*5/4+step-1).Truncate(step), transport.MaxRoundTrip))
	if farthest > transport.MaxRoundTrip {
		hint = fmt.Sprintf("%s cannot be more than %v: move the members closer together",
			setting, words.Duration(transport.MaxRoundTrip))
	}
	w.addIf(api.TopicDistance, far != nil,
		"the round trip to %s is longer than the %v that the timeouts allow for, "+
			"so leadership may be unstable and changes may fail. %s",
		strings.Join(far, ", "), words.Duration(s.node.MaxRoundTrip()), hint)
}
