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
	// refreshInterval is the time after which a response triggers a refresh even if it announces no change.
	// Address changes are not announced.
	refreshInterval = 10 * time.Minute
	// refreshRetryDelay is the delay after a refresh that found nothing new. It limits the cost of false announcements.
	refreshRetryDelay = time.Second
	// refreshTimeout bounds an automatic refresh.
	refreshTimeout = 5 * time.Second
	// outageCloseTimeout is how long Client.Close waits for a refresh that a node without a quorum triggered.
	outageCloseTimeout = time.Second
)

// refresher schedules automatic refreshes, which update the client's list of the cluster's members. Nodes announce
// the version of their own list, INCARNATION.CHANGES, in the response header api.HeaderMembers. Only a response
// triggers a refresh, so an idle client sends nothing.
type refresher struct {
	enabled bool

	mu        sync.Mutex         // guards the fields below
	due       time.Time          // when the next periodic refresh is due
	notBefore time.Time          // no refresh starts before this time
	announced string             // the version that was announced when the last refresh started
	done      chan struct{}      // closed when the running refresh completes; nil if none is running
	cancel    context.CancelFunc // cancels the running refresh
	inOutage  bool               // a node without a quorum triggered the running refresh
}

// refreshIfDue starts a background refresh if resp announces a new version of the member list, or if refreshInterval
// has passed. It ignores the routes that a refresh itself uses, and responses that deny access.
// stateAge is the time since the responding node's last contact with a quorum.
func (c *Client) refreshIfDue(call *call, resp *http.Response, stateAge time.Duration) {
	r := &c.refresher
	partOfRefresh := call.route.Name == api.ClusterShow || call.route.Name == api.ClusterSuccessions
	accessDenied := resp.StatusCode == http.StatusUnauthorized || resp.StatusCode == http.StatusForbidden
	if !r.enabled || partOfRefresh || accessDenied {
		return
	}
	announced, now := resp.Header.Get(api.HeaderMembers), time.Now()
	if len(announced) > len("18446744073709551615.18446744073709551615") { // a version consists of two uint64 values
		announced = ""
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	if r.done != nil || now.Before(r.notBefore) {
		return
	}
	nothingNew := announced == "" || announced == r.announced
	if now.Before(r.due) && (nothingNew || c.knowsNewerThan(announced)) {
		return
	}
	// The client's key may be in an ssh-agent that waits for its user, for example to touch a security key. This
	// timeout is suspended during that wait.
	ctx, cancel := approvalwait.WithTimeout(context.Background(), refreshTimeout)
	previouslyAnnounced := r.announced
	r.due, r.announced = now.Add(refreshInterval), announced
	r.done, r.cancel = make(chan struct{}), cancel
	r.inOutage = !reply{age: stateAge}.isFresh()
	go c.runAutomaticRefresh(ctx, cancel, previouslyAnnounced)
}

// runAutomaticRefresh performs the refresh that refreshIfDue has registered, and marks it as complete.
func (c *Client) runAutomaticRefresh(ctx context.Context, cancel context.CancelFunc, previouslyAnnounced string) {
	defer cancel()
	before := c.Pins()
	_, err := c.refresh(ctx, automaticRefresh)
	after := c.Pins()

	r := &c.refresher
	r.mu.Lock()
	defer r.mu.Unlock()
	if err != nil {
		r.announced = previouslyAnnounced // retry at the next announcement
	}
	// Pins.Cluster is the confirmed member list. Pins.Unconfirmed has the members that too few nodes have reported.
	membersChanged := before.Cluster.OlderThan(after.Cluster) || len(before.Unconfirmed) != len(after.Unconfirmed)
	if !membersChanged {
		r.notBefore = time.Now().Add(refreshRetryDelay)
	}
	close(r.done)
	r.done = nil
}

// knowsNewerThan reports whether the client's member list is newer than the announced version, which then calls for
// no refresh. For example, a node that was restarted without a quorum may announce an old version.
func (c *Client) knowsNewerThan(announced string) bool {
	var list api.Cluster
	_, err := fmt.Sscanf(announced, "%d.%d", &list.Incarnation, &list.Changes)
	return err == nil && list.OlderThan(c.Pins().Cluster)
}

// wait blocks until the running refresh, if any, has returned. If finish is false, it cancels the refresh first.
// Otherwise it cancels the refresh only during an outage, after outageCloseTimeout.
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
