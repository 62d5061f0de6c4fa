package diagnose

import (
	"cmp"
	"context"
	"crypto"
	"errors"
	"io/fs"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

const (
	// probeTimeout is how long one node may take to answer. A node whose card hangs takes longer:
	// the card is then reported from what the rest of the cluster knows.
	probeTimeout = 15 * time.Second
	// catchUpTimeout is how long a node may take to apply the entries that another one had when
	// both were asked.
	catchUpTimeout = 5 * time.Second
	// maxMembers is how many addresses are asked in addition to the given ones. It is the
	// largest number of members that a cluster can have, so that a member which invents
	// addresses cannot add more.
	maxMembers = fsm.MaxVoters + fsm.MaxNonvoters
	// discoveryRounds is how many times the members named by the last answers are asked too. A node
	// that was away for long may know only some members, which do not know all others either.
	discoveryRounds = 3
	// maxWarnings is how many warnings of one node are read.
	maxWarnings = 200
)

// errOversizedStatus: a node names more members, devices or ceremonies than a cluster can have.
var errOversizedStatus = errors.New("its status is that of no cluster")

// errImpostor: a node claims to be another one.
var errImpostor = errors.New("it has not the key of the member that it says it is")

// NodeProbe is a node that was asked, at one address.
type NodeProbe struct {
	api.Endpoint // its ID, name and fingerprint are empty where only the address is known
	status       *api.Status
	device       *api.DeviceDetails
	health       *api.Health // of a node that tells this caller nothing else
	Err          error       // why there is no status
	Connects     bool        // it accepts connections, but did not answer
	interrupted  bool        // the command's time was over before it answered
	lag          uint64      // how many entries it still lacks that another node had when both were asked
}

// matches reports whether the witness is this member. A node without its seal secret does not know
// its ID, so its name counts.
func (w *NodeProbe) matches(m api.Member) bool {
	if w.status != nil && w.status.Node.ID == "" && w.ID == "" {
		return w.status.Node.Name == m.Name
	}
	return w.ID == m.ID
}

// isOutside reports whether the node is not in this cluster. A sealed node may not know its
// cluster, and counts as inside.
func (w *NodeProbe) isOutside(cluster string) bool {
	if w.status == nil {
		return false
	}
	if w.status.Cluster.ID == "" {
		return w.status.Node.State != api.StateSealed
	}
	return w.status.Cluster.ID != cluster
}

// prober asks all nodes once.
type prober struct {
	cluster string        // from the cluster file; empty without one
	signer  crypto.Signer // nil: nodes are asked for their health only, except over a socket
	pins    []string
	probed  map[string]bool // addresses
	seeds   []api.Endpoint
	probes  []*NodeProbe
}

// newProber finds out which nodes to ask, and with which key.
func newProber(ctx context.Context, a *cli.App, loadKey func(context.Context) (crypto.Signer, error)) (*prober, error) {
	r := &prober{probed: map[string]bool{}}
	if text := a.FlagOrEnv(a.Addr, "NODECTL_ADDR", ""); text != "" {
		for address := range strings.SplitSeq(text, ",") {
			if _, err := client.New(client.Config{Addresses: []string{address}, Members: []string{strings.Repeat("0", 64)}}); err != nil {
				return nil, cli.WithHint("addresses are host:port or unix:/path, with commas between them", &cli.UsageError{Cause: err})
			}
			r.seeds = append(r.seeds, api.Endpoint{Address: address})
		}
	}
	local := slices.ContainsFunc(r.seeds, func(m api.Endpoint) bool { return strings.HasPrefix(m.Address, "unix:") })
	file, err := a.ReadClusterFile(ctx)
	switch {
	case err == nil:
		r.cluster, r.pins = file.Cluster.ID, file.Fingerprints()
		r.seeds = append(slices.DeleteFunc(r.seeds, func(given api.Endpoint) bool { // the cluster file says which member has this address
			return slices.ContainsFunc(file.Cluster.Members, func(m api.Endpoint) bool { return m.Address == given.Address })
		}), file.Cluster.Members...)
	case !errors.Is(err, fs.ErrNotExist):
		return nil, a.WithClusterFileHint(err)
	case !local:
		return nil, cli.WithHint("give the cluster file with NODECTL_CLUSTER or --cluster, or a node's socket with --addr", err)
	}
	if r.signer, err = loadKey(ctx); err != nil && !(local && errors.Is(err, fs.ErrNotExist)) {
		return nil, err
	}
	return r, nil
}

// probeAll asks all nodes at once, and then the members that their answers name.
func (r *prober) probeAll(ctx context.Context) {
	next := r.seeds
	for range 1 + discoveryRounds {
		var wg sync.WaitGroup
		for _, m := range next {
			if r.probed[m.Address] {
				continue
			}
			r.probed[m.Address] = true
			w := &NodeProbe{Endpoint: m}
			r.probes = append(r.probes, w)
			wg.Go(func() { r.probe(ctx, w) })
		}
		wg.Wait()
		next = r.discoverMembers()
	}
	r.measureLag(ctx)
}

// discoverMembers returns the members that an answer names and that were not asked yet. It takes their
// keys from the answer: nothing is signed because of what they say.
func (r *prober) discoverMembers() []api.Endpoint {
	var next []api.Endpoint
	for _, w := range r.probes {
		if w.status == nil || r.cluster != "" && w.isOutside(r.cluster) {
			continue
		}
		for _, m := range w.status.Cluster.Members {
			responded := slices.ContainsFunc(r.probes, func(o *NodeProbe) bool { return o.ID == m.ID && o.status != nil })
			_, parseErr := client.ParseFingerprint(m.Fingerprint)
			if !responded && !r.probed[m.Address] && parseErr == nil && len(r.probes)+len(next) < len(r.seeds)+maxMembers {
				r.pins = append(r.pins, m.Fingerprint)
				next = append(next, m)
			}
		}
	}
	return next
}

// probe asks one node for its status and its device, or else for its health.
func (r *prober) probe(parent context.Context, w *NodeProbe) {
	ctx, cancel := approvalwait.WithTimeout(parent, probeTimeout) // not while a key in ssh-agent waits for a touch
	defer cancel()
	socket := strings.HasPrefix(w.Address, "unix:")
	c, err := client.New(client.Config{Addresses: []string{w.Address}, Members: r.pins, Key: r.signer})
	if err != nil {
		w.Err = err
		return
	}
	defer c.Close()
	if r.signer != nil || socket {
		var device sync.WaitGroup
		var details api.DeviceDetails
		var deviceErr error
		device.Go(func() { _, deviceErr = c.Do(ctx, api.DeviceInfo, api.DeviceQuery{}, &details) })
		var status api.Status
		if _, w.Err = c.Do(ctx, api.ClusterStatus, nil, &status); w.Err == nil {
			w.Err = r.verifyAndStoreStatus(ctx, w, &status)
		} else {
			cancelUnlessAPIError(w.Err, cancel)
		}
		if device.Wait(); deviceErr == nil && w.status != nil {
			w.device = &details
		}
	}
	var apiErr *api.Error
	if w.status == nil && (w.Err == nil || errors.As(w.Err, &apiErr)) {
		var health api.Health
		if _, err := c.Do(ctx, api.HealthState, nil, &health); err == nil {
			w.health = &health
		} else if w.Err == nil {
			w.Err = err
		}
	}
	if w.interrupted = w.status == nil && w.health == nil && parent.Err() != nil; w.interrupted {
		return
	}
	if w.status == nil && w.health == nil && !socket {
		w.Connects = canConnect(w.Address)
	}
}

// verifyAndStoreStatus accepts a status as that of the node which it names, if the node at this address has
// the key that the cluster file has for it. The connection alone accepts any member's key, and
// a member that lies must not put the blame on another one.
func (r *prober) verifyAndStoreStatus(ctx context.Context, w *NodeProbe, status *api.Status) error {
	if max(len(status.Members), len(status.Cluster.Members), len(status.Devices), len(status.Ceremonies)) > maxMembers {
		return errOversizedStatus
	}
	status.Warnings, status.Topics = status.Warnings[:min(len(status.Warnings), maxWarnings)], status.Topics[:min(len(status.Topics), maxWarnings)]
	id := cmp.Or(status.Node.ID, w.ID) // without its seal secret a node has no ID, and answers only on its socket
	at := slices.IndexFunc(r.seeds, func(m api.Endpoint) bool { return m.ID != "" && (m.ID == id || id == "" && m.Name == status.Node.Name) })
	if at >= 0 && !strings.HasPrefix(w.Address, "unix:") {
		c, err := client.New(client.Config{Addresses: []string{w.Address}, Members: []string{r.seeds[at].Fingerprint}})
		if err != nil {
			return err
		}
		defer c.Close()
		var pinErr *client.PinError
		if _, err := c.Do(ctx, api.HealthState, nil, &api.Health{}); errors.As(err, &pinErr) {
			return errImpostor
		}
		status.Node.Name = r.seeds[at].Name
	}
	w.status, w.ID, w.Name = status, id, status.Node.Name
	return nil
}

// cancelUnlessAPIError cancels the other request to a node that gave no answer at all.
func cancelUnlessAPIError(err error, cancel func()) {
	var apiErr *api.Error
	if !errors.As(err, &apiErr) {
		cancel()
	}
}

// measureLag asks the nodes again that had applied fewer entries than another one. The nodes
// were asked at different times: only one that still lacks those entries lags.
func (r *prober) measureLag(ctx context.Context) {
	goals := map[string]uint64{} // by cluster
	for _, w := range r.probes {
		if w.status != nil && w.status.Quorum {
			goals[w.status.Cluster.ID] = max(goals[w.status.Cluster.ID], w.status.Node.Applied)
		}
	}
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	var wg sync.WaitGroup
	for _, w := range r.probes {
		if w.status == nil || !w.status.Quorum {
			continue
		}
		if goal := goals[w.status.Cluster.ID]; w.status.Node.Applied < goal {
			wg.Go(func() { w.lag = r.awaitCatchUp(ctx, w, goal) })
		}
	}
	wg.Wait()
}

func (r *prober) awaitCatchUp(ctx context.Context, w *NodeProbe, goal uint64) uint64 {
	c, err := client.New(client.Config{Addresses: []string{w.Address}, Members: r.pins, Key: r.signer})
	if err != nil {
		return 0
	}
	defer c.Close()
	for last := w.status.Node.Applied; ; {
		var status api.Status
		if _, err := c.Do(ctx, api.ClusterStatus, nil, &status); err == nil {
			last = status.Node.Applied
		}
		if last >= goal {
			return 0
		}
		if retry.Sleep(ctx, 200*time.Millisecond) != nil {
			return goal - last
		}
	}
}

// sshAgentErr returns the error of ssh-agent, if that is why a node was not asked: the node is not at fault.
func (r *prober) sshAgentErr() error {
	for _, w := range r.probes {
		if errors.As(w.Err, new(*client.SSHAgentError)) {
			return w.Err
		}
	}
	return nil
}
