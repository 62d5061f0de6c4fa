package clustercmd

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
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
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
var errOversizedStatus = errors.New("the node's status exceeds the limits of a cluster")

// errImpostor means that a node claims to be a member whose key it does not have.
var errImpostor = errors.New("the node does not have the key of the member that it claims to be")

// NodeProbe is the result of querying a node at one address. A node's status is its full view of the cluster, and
// requires an authorised key or a Unix socket. Its health is a short summary that any caller may read.
type NodeProbe struct {
	api.Endpoint // ID, name and fingerprint are empty if only the address is known
	status       *api.Status
	device       *api.DeviceDetails
	health       *api.Health // requested only if the node returns no status to this caller
	Err          error       // why status is nil, if a request failed
	Connects     bool        // the address accepts TCP connections, although the node did not respond
	interrupted  bool        // the command timed out or was cancelled before the node responded
	lag          uint64      // number of entries that the node was still missing after catchUpTimeout
	// sealedAddress is another port of the node that accepts connections, although its API refuses them.
	sealedAddress string
}

func (probe *NodeProbe) responded() bool { return probe.status != nil || probe.health != nil }

// matches reports whether the probed node is the member m. A sealed node is still waiting for the seal secret, which
// decrypts its files. It does not know its ID, so it is matched by name.
func (probe *NodeProbe) matches(m api.Member) bool {
	if probe.status != nil && probe.status.Node.ID == "" && probe.ID == "" {
		return probe.status.Node.Name == m.Name
	}
	return probe.ID == m.ID
}

// isOutside reports whether the node's status shows that it is not in the given cluster. A sealed node that does
// not know its cluster counts as inside.
func (probe *NodeProbe) isOutside(cluster string) bool {
	if probe.status == nil {
		return false
	}
	if probe.status.Cluster.ID == "" {
		return probe.status.Node.State != api.StateSealed
	}
	return probe.status.Cluster.ID != cluster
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
	p := &prober{probed: map[string]bool{}}
	if text := a.FlagOrEnv(a.Addr, "NODECTL_ADDR", ""); text != "" {
		for address := range strings.SplitSeq(text, ",") {
			// The client only validates the address, so a placeholder fingerprint is enough.
			if _, err := client.New(client.Config{
				Addresses: []string{address}, Members: []string{strings.Repeat("0", 64)},
			}); err != nil {
				return nil, cli.WithHint("specify addresses as host:port or unix:/path, separated by commas",
					&usage.Error{Cause: err})
			}
			p.seeds = append(p.seeds, api.Endpoint{Address: address})
		}
	}

	local := slices.ContainsFunc(p.seeds, func(m api.Endpoint) bool { return strings.HasPrefix(m.Address, "unix:") })
	file, err := a.ReadClusterFile(ctx)
	switch {
	case err == nil:
		p.cluster, p.pins = file.Cluster.ID, file.Fingerprints()
		// For an address in both places, prefer the cluster file's entry, which identifies the member.
		p.seeds = append(slices.DeleteFunc(p.seeds, func(given api.Endpoint) bool {
			return slices.ContainsFunc(file.Cluster.Members,
				func(m api.Endpoint) bool { return m.Address == given.Address })
		}), file.Cluster.Members...)
	case !errors.Is(err, fs.ErrNotExist):
		return nil, a.WithClusterFileHint(err)
	case !local:
		return nil, cli.WithHint(
			"specify the cluster file with NODECTL_CLUSTER or --cluster, or a node's socket with --addr", err)
	}

	p.signer, err = loadKey(ctx)
	runWithoutKey := local && errors.Is(err, fs.ErrNotExist)
	if err != nil && !runWithoutKey {
		return nil, err
	}
	return p, nil
}

// probeAll probes the seeds concurrently, then the members listed in the responses, and finally measures the lag.
func (p *prober) probeAll(ctx context.Context) {
	next := p.seeds
	for range 1 + discoveryRounds {
		var wg sync.WaitGroup
		for _, m := range next {
			if p.probed[m.Address] {
				continue
			}
			p.probed[m.Address] = true
			probe := &NodeProbe{Endpoint: m}
			p.probes = append(p.probes, probe)
			wg.Go(func() { p.queryNode(ctx, probe) })
		}
		wg.Wait()
		next = p.discoverMembers()
	}
	p.measureLag(ctx)
	p.detectSealed(ctx)
}

// discoverMembers returns the members that a response lists and that have not been probed yet, and adds their
// fingerprints to p.pins. Trusting those keys is safe, because nothing is signed on the basis of the responses.
func (p *prober) discoverMembers() []api.Endpoint {
	var next []api.Endpoint
	for _, probe := range p.probes {
		if probe.status == nil || (p.cluster != "" && probe.isOutside(p.cluster)) {
			continue
		}
		for _, m := range probe.status.Cluster.Members {
			// A member may already have returned its status at another address, such as its Unix socket.
			responded := slices.ContainsFunc(p.probes,
				func(o *NodeProbe) bool { return o.ID == m.ID && o.status != nil })
			_, parseErr := client.ParseFingerprint(m.Fingerprint)
			if responded || p.probed[m.Address] || parseErr != nil {
				continue
			}
			if !slices.Contains(next, m) && len(p.probes)+len(next) < len(p.seeds)+maxMembers {
				p.pins = append(p.pins, m.Fingerprint)
				next = append(next, m)
			}
		}
	}
	return next
}

// queryNode requests a node's status and device details, and stores the outcome in probe.
func (p *prober) queryNode(parent context.Context, probe *NodeProbe) {
	// The timeout pauses while a key in ssh-agent waits for the user's touch.
	ctx, cancel := approvalwait.WithTimeout(parent, probeTimeout)
	defer cancel()
	socket := strings.HasPrefix(probe.Address, "unix:")
	c, err := client.New(client.Config{Addresses: []string{probe.Address}, Members: p.pins, Key: p.signer})
	if err != nil {
		probe.Err = err
		return
	}
	defer c.Close()

	if p.signer != nil || socket {
		p.fetchStatusAndDevice(ctx, cancel, c, probe)
	}

	// Fall back to the health, which needs no key, if the status was refused or not requested.
	if probe.status == nil && (probe.Err == nil || isAPIError(probe.Err)) {
		var health api.Health
		if _, err := c.Do(ctx, api.HealthState, nil, &health); err == nil {
			probe.health = &health
		} else if probe.Err == nil {
			probe.Err = err
		}
	}

	probe.interrupted = !probe.responded() && parent.Err() != nil
	if !probe.responded() && !probe.interrupted && !socket {
		probe.Connects = canConnect(probe.Address)
	}
}

// fetchStatusAndDevice requests the status and the device details concurrently, and stores the outcome in probe.
// If the node does not respond to the status request, it calls cancel, which must cancel ctx, to end the other request.
func (p *prober) fetchStatusAndDevice(ctx context.Context, cancel func(), c *client.Client, probe *NodeProbe) {
	var deviceRequest sync.WaitGroup
	var details api.DeviceDetails
	var deviceErr error
	deviceRequest.Go(func() { _, deviceErr = c.Do(ctx, api.DeviceInfo, api.DeviceQuery{}, &details) })

	var status api.Status
	_, probe.Err = c.Do(ctx, api.ClusterStatus, nil, &status)
	if probe.Err == nil {
		probe.Err = p.verifyAndStoreStatus(ctx, probe, &status)
	} else if !isAPIError(probe.Err) {
		cancel()
	}

	deviceRequest.Wait()
	if deviceErr == nil && probe.status != nil {
		probe.device = &details
	}
}

// verifyAndStoreStatus stores status in probe, unless it is oversized or may come from an impostor.
//
// The probe's connection accepts any member's key, so a malicious member could put the blame on another by using
// that member's ID. If the status arrived over TCP and claims to be from a member in the cluster file, the function
// therefore opens a second connection that accepts only that member's key.
func (p *prober) verifyAndStoreStatus(ctx context.Context, probe *NodeProbe, status *api.Status) error {
	if max(len(status.Members), len(status.Cluster.Members), len(status.Devices), len(status.Ceremonies)) > maxMembers {
		return errOversizedStatus
	}
	status.Warnings = status.Warnings[:min(len(status.Warnings), maxWarnings)]
	status.Topics = status.Topics[:min(len(status.Topics), maxWarnings)] // Topics[i] is the category of Warnings[i]

	// Find the cluster file's entry for the member that the node claims to be. Those entries are the seeds with an ID.
	// If the node's ID is unknown, match by name. An honest node omits its ID while it is sealed, and then responds
	// only on its Unix socket.
	id := cmp.Or(status.Node.ID, probe.ID)
	at := slices.IndexFunc(p.seeds, func(m api.Endpoint) bool {
		return m.ID != "" && (m.ID == id || (id == "" && m.Name == status.Node.Name))
	})
	if at >= 0 && !strings.HasPrefix(probe.Address, "unix:") {
		claimed := p.seeds[at]
		c, err := client.New(client.Config{Addresses: []string{probe.Address}, Members: []string{claimed.Fingerprint}})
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
		status.Node.Name = claimed.Name
	}
	probe.status, probe.ID, probe.Name = status, id, status.Node.Name
	return nil
}

// isAPIError reports whether err is an error response, which shows that the node is responding.
func isAPIError(err error) bool { return errors.As(err, new(*api.Error)) }

// measureLag polls the nodes that have a quorum but had applied fewer entries than another such node. The probes ran
// at slightly different times, so a node counts as lagging only if it does not catch up within catchUpTimeout.
func (p *prober) measureLag(ctx context.Context) {
	goals := map[string]uint64{} // the highest applied index for each cluster ID
	for _, probe := range p.probes {
		if probe.status != nil && probe.status.Quorum {
			goals[probe.status.Cluster.ID] = max(goals[probe.status.Cluster.ID], probe.status.Node.Applied)
		}
	}

	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	var wg sync.WaitGroup
	for _, probe := range p.probes {
		if probe.status == nil || !probe.status.Quorum {
			continue
		}
		if goal := goals[probe.status.Cluster.ID]; probe.status.Node.Applied < goal {
			wg.Go(func() { probe.lag = p.awaitCatchUp(ctx, probe, goal) })
		}
	}
	wg.Wait()
}

// awaitCatchUp polls a node until its applied index reaches goal or ctx is done. It returns the number of entries
// that are still missing.
func (p *prober) awaitCatchUp(ctx context.Context, probe *NodeProbe, goal uint64) uint64 {
	c, err := client.New(client.Config{Addresses: []string{probe.Address}, Members: p.pins, Key: p.signer})
	if err != nil {
		return 0
	}
	defer c.Close()
	for last := probe.status.Node.Applied; ; {
		var status api.Status
		if _, err := c.Do(ctx, api.ClusterStatus, nil, &status); err == nil {
			last = status.Node.Applied
		}
		if last >= goal {
			return 0
		}
		if err := retry.Sleep(ctx, 200*time.Millisecond); err != nil {
			return goal - last
		}
	}
}

// sshAgentErr returns the first probe error that ssh-agent caused, or nil. Such an error is not the node's fault.
func (p *prober) sshAgentErr() error {
	for _, probe := range p.probes {
		if errors.As(probe.Err, new(*client.SSHAgentError)) {
			return probe.Err
		}
	}
	return nil
}
