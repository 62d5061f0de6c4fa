package client

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// refreshInterval is the time after which a request causes a refresh even if no change is announced. A new
	// address is not announced, and nodes up to 0.3.0 announce nothing.
	refreshInterval = 10 * time.Minute
	// refreshRetryDelay follows a refresh that brought nothing new, so that false announcements cost little.
	refreshRetryDelay = time.Second
	// refreshTimeout bounds an automatic refresh.
	refreshTimeout = 5 * time.Second
	// outageCloseTimeout is how long the end of a program waits for a refresh that began at a node without a majority.
	outageCloseTimeout = time.Second
)

// refresher says when a client refreshes its members by itself. Only an answer starts a refresh, so an
// idle client does nothing.
type refresher struct {
	enabled bool

	mu        sync.Mutex
	due       time.Time
	notBefore time.Time
	announced string             // the api.HeaderMembers at the last refresh
	done      chan struct{}      // of the refresh that runs, or nil
	cancel    context.CancelFunc // of that refresh
	inOutage  bool               // that refresh began at a node without a majority
}

// refreshIfDue starts a refresh in the background if an answer announces other members, or the last
// refresh was long ago.
func (c *Client) refreshIfDue(call *call, resp *http.Response, stateAge time.Duration) {
	r := &c.refresher
	if !r.enabled || call.route.Name == api.ClusterShow || call.route.Name == api.ClusterSuccessions ||
		resp.StatusCode == http.StatusUnauthorized || resp.StatusCode == http.StatusForbidden {
		return
	}
	announced, now := resp.Header.Get(api.HeaderMembers), time.Now()
	if len(announced) > len("18446744073709551615.18446744073709551615") {
		announced = ""
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.done != nil || now.Before(r.notBefore) || now.Before(r.due) && (announced == "" || announced == r.announced || c.knowsNewerThan(announced)) {
		return
	}
	ctx, cancel := approvalwait.WithTimeout(context.Background(), refreshTimeout)
	previous := r.announced
	r.due, r.announced, r.done, r.cancel = now.Add(refreshInterval), announced, make(chan struct{}), cancel
	r.inOutage = !reply{age: stateAge}.isFresh()
	go func() {
		defer cancel()
		before := c.Pins()
		_, err := c.refresh(ctx, true)
		after := c.Pins()
		r.mu.Lock()
		defer r.mu.Unlock()
		if err != nil {
			r.announced = previous // the next announcement tries again
		}
		if !before.Cluster.OlderThan(after.Cluster) && len(before.Unconfirmed) == len(after.Unconfirmed) {
			r.notBefore = time.Now().Add(refreshRetryDelay)
		}
		close(r.done)
		r.done = nil
	}()
}

// knowsNewerThan reports whether the client's list is newer than an announced one. A node that was restarted
// without a majority announces the list of its last snapshot.
func (c *Client) knowsNewerThan(announced string) bool {
	var list api.Cluster
	_, err := fmt.Sscanf(announced, "%d.%d", &list.Incarnation, &list.Changes)
	return err == nil && list.OlderThan(c.Pins().Cluster)
}

// wait returns when the refresh that runs has ended. Without finish, it ends it.
func (r *refresher) wait(finish bool) {
	r.mu.Lock()
	done, cancel, inOutage := r.done, r.cancel, r.inOutage
	r.mu.Unlock()
	if done == nil {
		return
	}
	if !finish {
		cancel()
	} else if inOutage {
		defer time.AfterFunc(outageCloseTimeout, cancel).Stop()
	}
	<-done
}

func (r *refresher) lastAnnounced() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.announced
}
