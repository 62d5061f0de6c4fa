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
)

const (
	// speedWarmUp is how long callers sign before a measurement begins, unless that is shorter.
	speedWarmUp = time.Second
	// probeTimeout is how long a node may take to say whether it can be measured.
	probeTimeout = 10 * time.Second
	// cleanupTimeout is how long the deletion of the key may take after the command was interrupted.
	cleanupTimeout = time.Minute
	// minSignatures is from how many signatures on a measurement is exact enough.
	minSignatures = 20
)

// speedRun measures devices with a temporary key.
type speedRun struct {
	app      *cli.App
	keyType  hsm.KeyType
	duration time.Duration
	callers  []int

	key       string
	nodes     []*speedNode
	request   api.SignRequest
	imprecise bool // a measurement had only a few signatures
}

// speedNode is a node whose device is measured.
type speedNode struct {
	direct   *client.Client // asks this node only
	failover *client.Client // asks this node first
	device   speedDevice
	latency  time.Duration // for one signature
}

// run returns what was measured also if it was interrupted, with the error.
func (m *speedRun) run(ctx context.Context, s *cli.Session) (*speedResult, error) {
	if err := m.connect(ctx, s); err != nil {
		return nil, err
	}
	defer func() {
		for _, n := range m.nodes {
			n.direct.Close()
			n.failover.Close()
		}
	}()
	if err := m.prepareRequest(ctx); err != nil {
		return nil, err
	}
	if err := m.checkNodes(ctx, probeTimeout, m.probe); err != nil {
		return nil, err
	}
	result, err := m.measureWithTempKey(ctx, s)
	if result == nil {
		return nil, err
	}
	if m.imprecise {
		m.app.Infof("note: some measurements had fewer than %d signatures: give more time with --for", minSignatures)
	}
	result.computeTotals()
	return result, err
}

// connect makes clients for each member.
func (m *speedRun) connect(ctx context.Context, s *cli.Session) error {
	if s.File == nil {
		return cli.WithHint("give the cluster file with NODECTL_CLUSTER or --cluster",
			errors.New("the addresses of the members are not known"))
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
		m.nodes = append(m.nodes, &speedNode{direct: direct, failover: failover, device: speedDevice{Node: member.Name}})
	}
	return nil
}

// prepareRequest chooses the name of the key. It first checks all rights that are needed, so that no key is left
// behind that the caller may not delete.
func (m *speedRun) prepareRequest(ctx context.Context) error {
	var who api.Identity
	if _, err := m.nodes[0].failover.Do(ctx, api.WhoAmI, nil, &who); err != nil {
		return err
	}
	prefix := ""
	if who.Role != api.Operator {
		for _, verb := range []api.Verb{api.VerbCreate, api.VerbSign, api.VerbManage} {
			if len(who.Prefixes) == 0 || !slices.Contains(who.Verbs, verb) {
				return cli.WithHint("ask as an operator, or as a user who may create, sign and manage",
					&api.Error{
						Code:    api.CodeForbidden,
						Message: fmt.Sprintf("%s %s may not %s keys", who.Role, who.Name, verb),
					})
			}
		}
		prefix = who.Prefixes[0]
	}
	m.key = prefix + "device-speed-" + strings.ToLower(rand.Text()[:10])
	m.request = api.SignRequest{Key: m.key, Inputs: [][]byte{make([]byte, 32)}, Here: true}
	if !m.keyType.SignsMessages() {
		m.request.Hash = api.SHA256
	}
	return nil
}

// remaining returns the nodes whose devices can be measured, as far as is known.
func (m *speedRun) remaining() []*speedNode {
	return slices.DeleteFunc(slices.Clone(m.nodes), func(n *speedNode) bool { return n.device.Why != "" })
}

// checkNodes tries something with all nodes that are left, at the same time, and leaves out those that fail.
func (m *speedRun) checkNodes(ctx context.Context, timeout time.Duration, check func(context.Context, *speedNode) error) error {
	checkCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	nodes := m.remaining()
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
		if errors.Is(err, errNodeTooOld) {
			return cli.WithHint("upgrade that node first", fmt.Errorf("node %s %w", nodes[i].device.Node, err))
		}
		if err != nil {
			m.exclude(nodes[i], err)
		}
	}
	if len(m.remaining()) == 0 {
		return errNoDevice
	}
	return nil
}

var (
	errNodeTooOld = errors.New("runs an earlier version, which cannot be asked for a signature in its own device only")
	errNoDevice   = errors.New("no device is left to measure")
)

func (m *speedRun) exclude(n *speedNode, cause error) {
	var unreachable *client.UnreachableError
	if errors.As(cause, &unreachable) && len(unreachable.Tries) > 0 {
		cause = fmt.Errorf("its node does not answer: %w", unreachable.Tries[0])
	}
	n.device.Why = api.Plain(cause.Error())
	m.app.Infof("note: the device of %s is not measured: %s", n.device.Node, n.device.Why)
}

// probe asks a node for a signature with the key that does not exist yet.
func (m *speedRun) probe(ctx context.Context, n *speedNode) error {
	_, err := n.direct.Do(ctx, api.KeySign, m.request, nil)
	switch {
	case errors.Is(err, &api.Error{Code: api.CodeNotFound}):
		return nil
	case errors.Is(err, &api.Error{Code: api.CodeBadRequest}): // it does not know the field Here
		return errNodeTooOld
	}
	return err
}

// measureWithTempKey makes the key, measures, and deletes the key.
func (m *speedRun) measureWithTempKey(ctx context.Context, s *cli.Session) (*speedResult, error) {
	// Ctrl-C does not interrupt the creation: otherwise the key could appear after its deletion.
	detachedCtx := context.WithoutCancel(ctx)
	request := api.KeyCreateRequest{
		Name: m.key, Type: string(m.keyType), Usage: []api.Verb{api.VerbSign}, Legacy: m.keyType.Legacy(),
	}
	var key api.Key
	err := s.Call(detachedCtx, api.KeyCreate, request, &key)
	if err != nil && !errors.As(err, new(*client.OutcomeUnknownError)) {
		return nil, err
	}
	var result *speedResult
	if err == nil {
		result, err = m.measure(ctx, key)
	}
	if deleteErr := m.deleteKey(detachedCtx, s); deleteErr != nil {
		if err != nil {
			m.app.Infof("nodectl: %v", err)
		}
		return nil, cli.WithHint("if it is there, delete it: nodectl key delete "+m.key+" --after 0s --yes",
			fmt.Errorf("the temporary key %s was not deleted: %w", m.key, deleteErr))
	}
	return result, err
}

// deleteKey deletes the key at once.
func (m *speedRun) deleteKey(ctx context.Context, s *cli.Session) error {
	ctx, cancel := context.WithTimeout(ctx, cleanupTimeout)
	defer cancel()
	return s.Call(ctx, api.KeyDelete, api.KeyDeleteRequest{Key: m.key, AfterSeconds: new(int64)}, nil)
}

// loadKey lets a node load the key and sign twice, and notes how long the second signature takes.
func (m *speedRun) loadKey(ctx context.Context, n *speedNode) error {
	for range 2 {
		start := time.Now()
		if _, err := n.direct.Do(ctx, api.KeySign, m.request, nil); err != nil {
			return err
		}
		n.latency = time.Since(start)
	}
	return nil
}

// measure measures all devices that can hold the key. If it is interrupted, it returns what it has
// measured, with the error.
func (m *speedRun) measure(ctx context.Context, key api.Key) (*speedResult, error) {
	for _, n := range m.remaining() {
		if !slices.Contains(key.Versions[0].Homes, n.device.Node) {
			m.exclude(n, errors.New("it cannot hold this key, because of its type or the way in which it is wrapped"))
		}
	}
	if err := m.checkNodes(ctx, cleanupTimeout, m.loadKey); err != nil {
		return nil, err
	}
	nodes := m.remaining()
	count, estimate := len(m.callers)*(len(nodes)+1), time.Duration(0)
	for _, callers := range m.callers {
		estimate += time.Duration(len(nodes)+1) * (m.duration + min(m.duration, speedWarmUp))
		for _, n := range nodes { // until the last ones have their answers
			estimate += time.Duration(callers) * n.latency
		}
	}
	m.app.Infof("%d measurements take about %s; the key %s is deleted afterwards", count,
		words.Duration(estimate.Round(time.Second)), m.key)
	line := m.app.ProgressLine()
	defer line.End()
	result, done := &speedResult{Type: string(m.keyType)}, 0
	show := func(what string, callers int) {
		done++
		line.Show(fmt.Sprintf("%d of %d: %s, callers: %d", done, count, what, callers))
	}
measuring:
	for _, callers := range m.callers {
		for _, n := range m.remaining() {
			show("device of "+n.device.Node, callers)
			rate, err := m.measureRate(ctx, callers, m.request, func(int) *client.Client { return n.direct })
			switch {
			case ctx.Err() != nil:
				break measuring
			case err != nil:
				line.End()
				m.exclude(n, err)
				continue
			}
			n.device.Alone = append(n.device.Alone, speedRow{Callers: callers, Rate: rate})
		}
		if nodes = m.remaining(); len(nodes) == 0 {
			return nil, errNoDevice
		}
		show("cluster", callers)
		anywhere := m.request
		anywhere.Here = false
		rate, err := m.measureRate(ctx, callers, anywhere, func(caller int) *client.Client {
			return nodes[caller%len(nodes)].failover
		})
		if ctx.Err() != nil {
			break
		}
		if err != nil {
			return nil, fmt.Errorf("cluster: %w", err)
		}
		result.Cluster = append(result.Cluster, speedRow{Callers: callers, Rate: rate})
	}
	for _, n := range m.nodes {
		result.Devices = append(result.Devices, n.device)
	}
	result.Interrupted = ctx.Err() != nil
	return result, ctx.Err()
}

// measureRate lets callers sign without a pause, and returns how many signatures a second they get together
// after the warm-up.
func (m *speedRun) measureRate(
	ctx context.Context, callers int, request api.SignRequest, clientFor func(caller int) *client.Client,
) (float64, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	begin := time.Now().Add(min(m.duration, speedWarmUp))
	end := begin.Add(m.duration)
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
	m.imprecise = m.imprecise || err == nil && total < minSignatures
	return float64(total) / m.duration.Seconds(), err
}
