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
	// probeTimeout is how long one node may take to respond. A node whose card hangs takes longer, in which case
	// the card is diagnosed from what the rest of the cluster knows.
	probeTimeout = 15 * time.Second
	// catchUpTimeout is how long a node may take to apply the entries that another node had when both were probed.
	catchUpTimeout = 5 * time.Second
	// maxMembers is the largest possible size of a cluster. It limits how many addresses are probed in addition to
	// the seeds, because a malicious member could invent any number of them.
	maxMembers = fsm.MaxVoters + fsm.MaxNonvoters
	// discoveryRounds is how many times the prober goes on to the members listed in the responses. One round is not
	// enough: a node that was offline for long may know only some members, whose lists may be incomplete too.
	discoveryRounds = 3
	// maxWarnings is the maximum number of warnings accepted from one node.
	maxWarnings = 200
)

// errOversizedStatus means that a status lists more than maxMembers members, devices or ceremonies.
var errOversizedStatus = errors.New("its status is that of no cluster")

// errImpostor means that a node claims to be a member whose key it does not have.
var errImpostor = errors.New("it has not the key of the member that it says it is")

// NodeProbe is the result of querying a node at one address.
type NodeProbe struct {
	api.Endpoint // ID, name and fingerprint are empty if only the address is known
	status       *api.Status
	device       *api.DeviceDetails
	health       *api.Health // requested only if the node returns no status to this caller
	Err          error       // why status is nil, if a request failed
	Connects     bool        // the address accepts TCP connections, although the node did not respond
	interrupted  bool        // the command timed out or was cancelled before the node responded
	lag          uint64      // number of entries that the node was still missing after catchUpTimeout
}

// matches reports whether the probed node is the member m. A node without its seal secret does not know its ID, so
// it is matched by name.
func (w *NodeProbe) matches(m api.Member) bool {
	if w.status != nil && w.status.Node.ID == "" && w.ID == "" {
		return w.status.Node.Name == m.Name
	}
	return w.ID == m.ID
}

// isOutside reports whether the node's status shows that it is not in the given cluster. A sealed node that does
// not know its cluster counts as inside.
func (w *NodeProbe) isOutside(cluster string) bool {
	if w.status == nil {
		return false
	}
	if w.status.Cluster.ID == "" {
		return w.status.Node.State != api.StateSealed
	}
	return w.status.Cluster.ID != cluster
}

// prober discovers and queries the nodes for one diagnosis.
type prober struct {
	cluster string          // the ID in the cluster file, or empty if there is no such file
	signer  crypto.Signer   // if nil, only the health is requested, except over a Unix socket
	pins    []string        // fingerprints of the node keys that connections accept
	probed  map[string]bool // keyed by address
	seeds   []api.Endpoint  // the addresses from --addr and the cluster file
	probes  []*NodeProbe
}

// newProber collects the seed addresses and loads the caller's key. If one of the addresses is a Unix socket, the
// cluster file and the key need not exist.
func newProber(ctx context.Context, a *cli.App, loadKey func(context.Context) (crypto.Signer, error)) (*prober, error) {
	r := &prober{probed: map[string]bool{}}
	if text := a.FlagOrEnv(a.Addr, "NODECTL_ADDR", ""); text != "" {
		for address := range strings.SplitSeq(text, ",") {
			// The client only validates the address, so a placeholder fingerprint is enough.
			if _, err := client.New(client.Config{
				Addresses: []string{address}, Members: []string{strings.Repeat("0", 64)},
			}); err != nil {
				return nil, cli.WithHint("addresses are host:port or unix:/path, with commas between them",
					&cli.UsageError{Cause: err})
			}
			r.seeds = append(r.seeds, api.Endpoint{Address: address})
		}
	}

	local := slices.ContainsFunc(r.seeds, func(m api.Endpoint) bool { return strings.HasPrefix(m.Address, "unix:") })
	file, err := a.ReadClusterFile(ctx)
	switch {
	case err == nil:
		r.cluster, r.pins = file.Cluster.ID, file.Fingerprints()
		// For an address in both places, prefer the cluster file's entry, which identifies the member.
		r.seeds = append(slices.DeleteFunc(r.seeds, func(given api.Endpoint) bool {
			return slices.ContainsFunc(file.Cluster.Members,
				func(m api.Endpoint) bool { return m.Address == given.Address })
		}), file.Cluster.Members...)
	case !errors.Is(err, fs.ErrNotExist):
		return nil, a.WithClusterFileHint(err)
	case !local:
		return nil, cli.WithHint(
			"give the cluster file with NODECTL_CLUSTER or --cluster, or a node's socket with --addr", err)
	}

	if r.signer, err = loadKey(ctx); err != nil && !(local && errors.Is(err, fs.ErrNotExist)) {
		return nil, err
	}
	return r, nil
}

// probeAll probes the seeds concurrently, then the members listed in the responses, and finally measures the lag.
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

// discoverMembers returns the members that a response lists and that have not been probed yet, and adds their
// fingerprints to r.pins. Trusting those keys is safe, because nothing is signed on the basis of the responses.
func (r *prober) discoverMembers() []api.Endpoint {
	var next []api.Endpoint
	for _, w := range r.probes {
		if w.status == nil || (r.cluster != "" && w.isOutside(r.cluster)) {
			continue
		}
		for _, m := range w.status.Cluster.Members {
			responded := slices.ContainsFunc(r.probes,
				func(o *NodeProbe) bool { return o.ID == m.ID && o.status != nil })
			_, parseErr := client.ParseFingerprint(m.Fingerprint)
			if responded || r.probed[m.Address] || parseErr != nil {
				continue
			}
			if !slices.Contains(next, m) && len(r.probes)+len(next) < len(r.seeds)+maxMembers {
				r.pins = append(r.pins, m.Fingerprint)
				next = append(next, m)
			}
		}
	}
	return next
}

// probe requests a node's status and device details, and stores the outcome in w.
func (r *prober) probe(parent context.Context, w *NodeProbe) {
	// The timeout pauses while a key in ssh-agent waits for the user's touch.
	ctx, cancel := approvalwait.WithTimeout(parent, probeTimeout)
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
		device.Wait()
		if deviceErr == nil && w.status != nil {
			w.device = &details
		}
	}

	// Fall back to the health, which needs no key, if the status was refused or not requested.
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

// verifyAndStoreStatus stores status in w, unless it is oversized or may come from an impostor.
//
// The probe's connection accepts any member's key, so a malicious member could put the blame on another by using
// that member's ID. If the status arrived over TCP and claims to be from a member in the cluster file, the function
// therefore opens a second connection that accepts only that member's key.
func (r *prober) verifyAndStoreStatus(ctx context.Context, w *NodeProbe, status *api.Status) error {
	if max(len(status.Members), len(status.Cluster.Members), len(status.Devices), len(status.Ceremonies)) > maxMembers {
		return errOversizedStatus
	}
	status.Warnings, status.Topics = status.Warnings[:min(len(status.Warnings), maxWarnings)],
		status.Topics[:min(len(status.Topics), maxWarnings)]

		// A node without its seal secret has no ID, and responds only on its Unix socket.
	id := cmp.Or(status.Node.ID, w.ID)
	at := slices.IndexFunc(r.seeds, func(m api.Endpoint) bool {
		return m.ID != "" && (m.ID == id || (id == "" && m.Name == status.Node.Name))
	})
	if at >= 0 && !strings.HasPrefix(w.Address, "unix:") {
		c, err := client.New(client.Config{Addresses: []string{w.Address}, Members: []string{r.seeds[at].Fingerprint}})
		if err != nil {
			return err
		}
		defer c.Close()
		_, err = c.Do(ctx, api.HealthState, nil, &api.Health{})
		var pinErr *client.PinError
		var apiErr *api.Error
		if errors.As(err, &pinErr) {
			return errImpostor
		}
		if err != nil && !errors.As(err, &apiErr) { // only a response proves that the node has the key
			return err
		}
		status.Node.Name = r.seeds[at].Name
	}
	w.status, w.ID, w.Name = status, id, status.Node.Name
	return nil
}

// cancelUnlessAPIError cancels the concurrent device request, unless err shows that the node is responding.
func cancelUnlessAPIError(err error, cancel func()) {
	var apiErr *api.Error
	if !errors.As(err, &apiErr) {
		cancel()
	}
}

// measureLag polls the nodes that have a quorum but had applied fewer entries than another such node. The probes ran
// at slightly different times, so a node counts as lagging only if it does not catch up within catchUpTimeout.
func (r *prober) measureLag(ctx context.Context) {
	goals := map[string]uint64{} // the highest applied index for each cluster ID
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

// awaitCatchUp polls a node until its applied index reaches goal or ctx is done. It returns the number of entries
// that are still missing.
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

// sshAgentErr returns the first probe error that ssh-agent caused, or nil. Such an error is not the node's fault.
func (r *prober) sshAgentErr() error {
	for _, w := range r.probes {
		if errors.As(w.Err, new(*client.SSHAgentError)) {
			return w.Err
		}
	}
	return nil
}
