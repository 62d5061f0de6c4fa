package httpapi

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// maxExpiryNotice is how long before a client's end the status warns at most.
const maxExpiryNotice = 30 * 24 * time.Hour

// clientsNearExpiry returns the clients that are in the last sixth of their time, and those that ended no longer ago than
// that, in the order of their ends. The latter include those that ended early because the log's time is ahead.
func clientsNearExpiry(view *fsm.View, clock time.Time) (expiring, expired []*fsm.Client) {
	now := view.Now(clock)
	for c := range view.Clients() {
		switch notice := min((c.Ends-c.EndSet)/6, maxExpiryNotice.Milliseconds()); {
		case c.Ends == 0 || now < c.Ends-notice || clock.UnixMilli() >= c.Ends+notice:
		case c.Expired(now):
			expired = append(expired, c)
		default:
			expiring = append(expiring, c)
		}
	}
	byExpiry := func(a, b *fsm.Client) int { return cmp.Compare(a.Ends, b.Ends) }
	slices.SortStableFunc(expiring, byExpiry)
	slices.SortStableFunc(expired, byExpiry)
	return expiring, expired
}

func clientExpiryWarnings(w *warnings, view *fsm.View, clock time.Time) {
	warn := func(clients []*fsm.Client, verb string) {
		for i, c := range clients[:min(len(clients), examplesNamed)] {
			others := ""
			if i == examplesNamed-1 && len(clients) > examplesNamed {
				others = fmt.Sprintf(", and %d more after it (nodectl client list)", len(clients)-examplesNamed)
			}
			w.add(api.TopicClientEnd, true, "client %s %s at %s%s. If it is still needed: "+
				"nodectl client set %[1]s --valid-for DURATION. If not: nodectl client remove %[1]s",
				c.Name, verb, local.FromLogTime(c.Ends).UTC().Format(time.RFC3339), others)
		}
	}
	expiring, expired := clientsNearExpiry(view, clock)
	warn(expired, "ended")
	warn(expiring, "ends")
}
