package devicecmd

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

const (
	// speedWarmUp is how long callers sign before counting starts. It is capped at the duration of a measurement.
	speedWarmUp = time.Second
	// probeTimeout bounds the request that checks whether a node can be measured.
	probeTimeout = 10 * time.Second
	// loadKeyTimeout bounds the loading of the temporary key into the devices.
	loadKeyTimeout = time.Minute
	// cleanupTimeout bounds the deletion of the temporary key, which cannot be interrupted.
	cleanupTimeout = time.Minute
	// minSignatures is the number of signatures below which a measurement is considered imprecise.
	minSignatures = 20
)

// speedRun is one run of nodectl device speed. It uses a temporary key to measure the signing rate of each device and
// of the whole cluster. A caller is a goroutine that sends signing requests back to back. A node that fails a check or
// a measurement is excluded, and the run continues with the remaining nodes.
type speedRun struct {
	app      *cli.App
	keyType  hsm.KeyType
	duration time.Duration // the length of each measurement
	levels   []int         // the concurrency levels to measure

	isOperator  bool   // the caller is an operator
	keyName     string // the name of the temporary key
	deleteAfter int64  // the waiting period of the key's deletion, in seconds
	onlyDisable bool   // the key's deletion would need approvals
	nodes       []*speedNode
	request     api.SignRequest
	imprecise   bool // some measurement counted fewer than minSignatures
}

// speedNode is a node whose device is measured.
type speedNode struct {
	direct   *client.Client // sends requests only to this node
	failover *client.Client // tries this node first, and then the others
	device   speedDevice    // the results; device.Why is the reason for the node's exclusion, or empty
	latency  time.Duration  // the time that one signature takes
}

// run runs the benchmark. If it is interrupted, it may return a partial result together with the error.
func (r *speedRun) run(ctx context.Context, s *cli.Session) (*speedResult, error) {
	if err := r.connect(ctx, s); err != nil {
		return nil, err
	}
	defer func() {
		for _, n := range r.nodes {
			n.direct.Close()
			n.failover.Close()
		}
	}()

	if err := r.prepareRequest(ctx); err != nil {
		return nil, err
	}
	if err := r.chooseCleanup(ctx); err != nil {
		return nil, err
	}
	if err := r.checkNodes(ctx, probeTimeout, r.probe); err != nil {
		return nil, err
	}
	result, err := r.measureWithTempKey(ctx, s)
	if result == nil {
		return nil, err
	}
	if r.imprecise {
		r.app.Infof("note: some measurements had fewer than %d signatures and may be imprecise: increase --for",
			minSignatures)
	}
	result.computeTotals()
	return result, err
}

// connect adds each member to r.nodes and creates its two clients.
func (r *speedRun) connect(ctx context.Context, s *cli.Session) error {
	if s.File == nil {
		return cli.WithHint("specify the cluster file with NODECTL_CLUSTER or --cluster",
			errors.New("cannot find the members' addresses without a cluster file"))
	}
	signer, err := s.OperatorKey(ctx)
	if err != nil {
		return err
	}
	if err := s.TrustStore().Refresh(ctx); err != nil {
		return err
	}

	addresses := s.File.Addresses()
	for i, member := range s.Members() {
		config := s.File.Config(signer)
		config.Addresses = slices.Concat(addresses[i:], addresses[:i])
		failover, err := client.New(config)
		if err != nil {
			return err
		}
		config.Addresses = addresses[i : i+1]
		direct, err := client.New(config)
		if err != nil {
			return err
		}
		r.nodes = append(r.nodes,
			&speedNode{direct: direct, failover: failover, device: speedDevice{Node: member.Name}})
	}
	return nil
}

// prepareRequest chooses a name for the temporary key and builds r.request. It first checks that the user has all
// the required permissions, so that the run does not create a key that it cannot delete.
func (r *speedRun) prepareRequest(ctx context.Context) error {
	var who api.Identity
	if _, err := r.nodes[0].failover.Do(ctx, api.WhoAmI, nil, &who); err != nil {
		return err
	}
	// An operator may use any key name. A client is restricted to its actions (Verbs) and key name prefixes.
	prefix := ""
	r.isOperator = who.Role == api.Operator
	if !r.isOperator {
		for _, verb := range []api.Verb{api.VerbCreate, api.VerbSign, api.VerbManage} {
			if len(who.Prefixes) == 0 || !slices.Contains(who.Verbs, verb) {
				return cli.WithHint("run this as an operator, or as a user who may create, sign and manage",
					&api.Error{
						Code:    api.CodeForbidden,
						Message: fmt.Sprintf("%s %s may not %s keys", who.Role, who.Name, verb),
					})
			}
		}
		prefix = who.Prefixes[0]
	}

	r.keyName = prefix + "device-speed-" + strings.ToLower(rand.Text()[:10])
	// The input has the size of a SHA-256 digest. The field Here makes a node sign with its own device.
	r.request = api.SignRequest{Key: r.keyName, Inputs: [][]byte{make([]byte, 32)}, Here: true}
	if !r.keyType.SignsMessages() {
		r.request.Hash = api.SHA256
	}
	return nil
}

// chooseCleanup decides how the temporary key is disposed of without approvals. Normally it is destroyed immediately.
// Under dual control, it is deleted with the policy's waiting period, or only disabled if that needs approvals too.
func (r *speedRun) chooseCleanup(ctx context.Context) error {
	c := r.nodes[0].failover
	policy, err := c.PolicyShow(ctx)
	if err != nil || !describe.HasDualControl(policy) {
		return err
	}
	if r.isOperator {
		operators, err := c.OperatorList(ctx)
		if err != nil {
			return err
		}
		r.onlyDisable = operators.Approvals > 1
	}
	if r.onlyDisable {
		r.app.Infof("note: dual control is on, so the temporary key will be disabled until you run nodectl key delete %s",
			r.keyName)
		return nil
	}
	r.deleteAfter = policy.DeleteAfterSeconds
	r.app.Infof("note: dual control is on, so the temporary key will be pending deletion for %s",
		describe.Seconds(r.deleteAfter))
	return nil
}

// remaining returns the nodes that have not been excluded.
func (r *speedRun) remaining() []*speedNode {
	return slices.DeleteFunc(slices.Clone(r.nodes), func(n *speedNode) bool { return n.device.Why != "" })
}

// checkNodes calls check concurrently for the remaining nodes, and excludes those for which it fails. It returns an
// error if ctx is done, or if no node remains.
func (r *speedRun) checkNodes(ctx context.Context, timeout time.Duration,
	check func(context.Context, *speedNode) error) error {
	checkCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	nodes := r.remaining()
	errs := make([]error, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		wg.Go(func() { errs[i] = check(checkCtx, n) })
	}
	wg.Wait()
	if ctx.Err() != nil {
		return ctx.Err()
	}

	for i, err := range errs {
		if err != nil {
			r.exclude(nodes[i], err)
		}
	}
	if len(r.remaining()) == 0 {
		return errNoDevice
	}
	return nil
}

var errNoDevice = errors.New("none of the devices can be measured: the notes above give the reason for each")

// exclude removes a node from further measurements and prints the reason.
func (r *speedRun) exclude(n *speedNode, cause error) {
	var unreachable *client.UnreachableError
	if errors.As(cause, &unreachable) && len(unreachable.Tries) > 0 {
		cause = fmt.Errorf("its node does not respond: %w", unreachable.Tries[0])
	}
	n.device.Why = api.Plain(cause.Error())
	r.app.Infof("note: skipping the device of %s: %s", n.device.Node, n.device.Why)
}

// probe checks that a node is reachable and accepts r.request. The key does not exist yet, so the expected
// response is "not found".
func (r *speedRun) probe(ctx context.Context, n *speedNode) error {
	_, err := n.direct.Do(ctx, api.KeySign, r.request, nil)
	if errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
		return nil
	}
	return err
}

// measureWithTempKey creates the temporary key, runs the measurements and deletes the key. It also attempts the
// deletion if the outcome of the creation is unknown.
func (r *speedRun) measureWithTempKey(ctx context.Context, s *cli.Session) (*speedResult, error) {
	// The creation and the deletion ignore Ctrl-C. A cancelled creation could still complete in the cluster after the
	// deletion, and leave the key behind.
	detachedCtx := context.WithoutCancel(ctx)
	request := api.KeyCreateRequest{
		Name: r.keyName, Type: string(r.keyType), Usage: []api.Verb{api.VerbSign}, Legacy: r.keyType.Legacy(),
	}
	var key api.Key
	err := s.Call(detachedCtx, api.KeyCreate, request, &key)
	_, outcomeUnknown := errors.AsType[*client.OutcomeUnknownError](err)
	if err != nil && !outcomeUnknown {
		return nil, err
	}

	var result *speedResult
	if err == nil {
		result, err = r.measure(ctx, key)
	}
	if deleteErr := r.deleteKey(detachedCtx, s); deleteErr != nil {
		if err != nil { // only deleteErr is returned, so print the error of the creation or measurement here
			r.app.Infof("nodectl: %v", err)
		}
		return nil, cli.WithHint("if the key exists, run nodectl key delete "+r.keyName+" --after 0s --yes",
			fmt.Errorf("the temporary key %s was not deleted: %w", r.keyName, deleteErr))
	}
	return result, err
}

// deleteKey deletes the temporary key with the waiting period r.deleteAfter, or disables it.
func (r *speedRun) deleteKey(ctx context.Context, s *cli.Session) error {
	ctx, cancel := context.WithTimeout(ctx, cleanupTimeout)
	defer cancel()
	if r.onlyDisable {
		return s.Call(ctx, api.KeyDisable, api.KeyRequest{Key: r.keyName}, nil)
	}
	return s.Call(ctx, api.KeyDelete, api.KeyDeleteRequest{Key: r.keyName, AfterSeconds: &r.deleteAfter}, nil)
}

// loadKey signs twice on a node. The first request loads the key into the device, and the second determines n.latency.
func (r *speedRun) loadKey(ctx context.Context, n *speedNode) error {
	for range 2 {
		start := time.Now()
		if _, err := n.direct.Do(ctx, api.KeySign, r.request, nil); err != nil {
			return err
		}
		n.latency = time.Since(start)
	}
	return nil
}

// measure benchmarks, at each concurrency level, every device that can hold the key and then the whole cluster. If it
// is interrupted after the key has been loaded, it returns the partial result together with the error.
func (r *speedRun) measure(ctx context.Context, key api.Key) (*speedResult, error) {
	for _, n := range r.remaining() {
		// Homes lists the nodes whose devices are eligible to hold the key.
		if !slices.Contains(key.Versions[0].Homes, n.device.Node) {
			r.exclude(n, fmt.Errorf("the device does not support the key's type (%s) or wrapping format", r.keyType))
		}
	}
	if err := r.checkNodes(ctx, loadKeyTimeout, r.loadKey); err != nil {
		return nil, err
	}

	// Estimate how long the measurements will take.
	perLevel := len(r.remaining()) + 1 // one measurement for each device, and one for the cluster
	total, estimate := len(r.levels)*perLevel, time.Duration(0)
	for _, callers := range r.levels {
		estimate += time.Duration(perLevel) * (r.duration + min(r.duration, speedWarmUp))
		for _, n := range r.remaining() { // each measurement also waits for the requests that are still in flight
			estimate += time.Duration(callers) * n.latency
		}
	}
	r.app.Infof("%d measurements will take about %s; the temporary key %s is deleted afterwards", total,
		words.Duration(estimate.Round(time.Second)), r.keyName)

	line := r.app.ProgressLine()
	defer line.End()
	result, started := &speedResult{Type: string(r.keyType)}, 0
	advanceProgress := func(target string, callers int) {
		started++
		line.Show(fmt.Sprintf("%d of %d: %s, callers: %d", started, total, target, callers))
	}
measuring:
	for _, callers := range r.levels {
		// Measure each device alone.
		for _, n := range r.remaining() {
			advanceProgress("device of "+n.device.Node, callers)
			rate, err := r.measureRate(ctx, callers, r.request, func(int) *client.Client { return n.direct })
			switch {
			case ctx.Err() != nil:
				break measuring
			case err != nil:
				line.End()
				r.exclude(n, err)
				continue
			}
			n.device.Alone = append(n.device.Alone, speedRow{Callers: callers, Rate: rate})
		}
		nodes := r.remaining()
		if len(nodes) == 0 {
			return nil, errNoDevice
		}

		// Measure the cluster: spread the callers over the nodes, and let each node choose any device.
		advanceProgress("cluster", callers)
		clusterRequest := r.request
		clusterRequest.Here = false
		rate, err := r.measureRate(ctx, callers, clusterRequest, func(caller int) *client.Client {
			return nodes[caller%len(nodes)].failover
		})
		if ctx.Err() != nil {
			break
		}
		if err != nil {
			return nil, fmt.Errorf("cannot measure the cluster: %w", err)
		}
		result.Cluster = append(result.Cluster, speedRow{Callers: callers, Rate: rate})
	}

	for _, n := range r.nodes {
		result.Devices = append(result.Devices, n.device)
	}
	result.Interrupted = ctx.Err() != nil
	return result, ctx.Err()
}

// measureRate runs the given number of concurrent callers, each of which sends requests back to back, and returns
// their combined signatures per second after the warm-up. The first error stops all callers. A successful measurement
// with too few signatures sets r.imprecise.
func (r *speedRun) measureRate(
	ctx context.Context, callers int, request api.SignRequest, clientFor func(caller int) *client.Client,
) (float64, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	begin := time.Now().Add(min(r.duration, speedWarmUp))
	end := begin.Add(r.duration)
	counts := make([]int, callers)
	var wg sync.WaitGroup
	for i := range callers {
		wg.Go(func() {
			for now := time.Now(); now.Before(end); {
				if _, err := clientFor(i).Do(ctx, api.KeySign, request, nil); err != nil {
					cancel(err)
					return
				}
				if now = time.Now(); now.After(begin) && now.Before(end) {
					counts[i]++
				}
			}
		})
	}
	wg.Wait()

	total := 0
	for _, count := range counts {
		total += count
	}
	err := context.Cause(ctx)
	r.imprecise = r.imprecise || (err == nil && total < minSignatures)
	return float64(total) / r.duration.Seconds(), err
}
