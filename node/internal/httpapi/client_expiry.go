package httpapi

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// maxExpiryNotice limits how long before and after a client's expiry the status warns of it.
const maxExpiryNotice = 30 * 24 * time.Hour

// clientsNearExpiry returns the clients that will expire within their notice period, and those that
// expired less than that period ago. The period is a sixth of the client's validity period, up to
// maxExpiryNotice. Both lists are sorted by expiry time.
//
// Clocks that were ahead for hours make clients expire early, even after the clocks are corrected. The end of the
// notice period is therefore judged by the agreed time alone, so that those clients are still listed.
func clientsNearExpiry(view *fsm.View, n *local.Node) (expiring, expired []*fsm.Client) {
	clock, now := n.AgreedTime(), n.ExpiryTime(view)
	for c := range view.Clients() {
		if c.Ends == 0 {
			continue // the client never expires
		}
		validity := c.Ends - c.EndSet // in milliseconds, from the time at which the expiry was set
		notice := min(validity/6, maxExpiryNotice.Milliseconds())
		if now < c.Ends-notice || clock.UnixMilli() >= c.Ends+notice {
			continue
		}
		if c.Expired(now) {
			expired = append(expired, c)
		} else {
			expiring = append(expiring, c)
		}
	}

	byExpiry := func(a, b *fsm.Client) int { return cmp.Compare(a.Ends, b.Ends) }
	slices.SortStableFunc(expiring, byExpiry)
	slices.SortStableFunc(expired, byExpiry)
	return expiring, expired
}

// clientExpiryWarnings warns of the first few clients in each list of [clientsNearExpiry], and counts
// the rest.
func clientExpiryWarnings(w *warnings, view *fsm.View, n *local.Node) {
	warn := func(clients []*fsm.Client, verb string) {
		for i, c := range clients[:min(len(clients), maxExamples)] {
			others := ""
			if i == maxExamples-1 && len(clients) > maxExamples {
				others = fmt.Sprintf(", and %d more after it", len(clients)-maxExamples)
			}
			w.addf(api.TopicClientEnd, "client %s %s at %s%s. %s", c.Name, verb,
				local.FromLogTime(c.Ends).UTC().Format(time.RFC3339), others, hints.For(cause.ClientExpiring, c.Name))
		}
	}
	expiring, expired := clientsNearExpiry(view, n)
	warn(expired, "expired")
	warn(expiring, "expires")
}
