//go:build rig

package rig

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// probe is a client that repeats the same request. It records the longest time between two
// answers, and the errors.
type probe struct {
	mu     sync.Mutex
	last   time.Time
	longer time.Duration
	failed []error
}

func (p *probe) note(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if err != nil {
		p.failed = append(p.failed, err)
		return
	}
	p.longer, p.last = max(p.longer, time.Since(p.last)), time.Now()
}

func (p *probe) begin() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.longer, p.last, p.failed = 0, time.Now(), nil
}

func (p *probe) longest() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	return max(p.longer, time.Since(p.last))
}

// failures returns the errors since begin.
func (p *probe) failures() []error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.failed)
}

// run repeats a request until ctx ends, with a pause after each answer.
func (p *probe) run(ctx context.Context, pause time.Duration, ask func(ctx context.Context, n int) error) {
	for n := 0; ; n++ {
		err := ask(ctx, n)
		if ctx.Err() != nil {
			return
		}
		p.note(err)
		time.Sleep(pause)
	}
}

func (r *rig) signs() string { return r.l.Folder + "-signs" }

// sign signs with the probes' key.
func (r *rig) sign(ctx context.Context, c *client.Client) error {
	_, err := c.Do(ctx, api.KeySign, api.SignRequest{Key: r.signs(), Inputs: [][]byte{make([]byte, 32)}, Hash: api.SHA256}, new(api.SignResponse))
	return err
}

// busy runs clients until stop is called: those of the ledger, rivals and probes.
func (r *rig) busy() (stop func()) {
	r.T.Helper()
	ctx, cancel := context.WithCancel(r.T.Context())
	var clients sync.WaitGroup
	connect := func(rng *rand.Rand) (*client.Client, error) {
		nodes := slices.Clone(r.Nodes)
		rng.Shuffle(len(nodes), func(i, j int) { nodes[i], nodes[j] = nodes[j], nodes[i] })
		return client.New(r.ClientConfig(nodes...))
	}
	for i := range proctest.LoadClients {
		clients.Go(func() { r.l.Run(ctx, i, connect, rand.New(rand.NewPCG(r.seed, uint64(i)))) })
	}
	for i := range proctest.RivalClients {
		clients.Go(func() { r.rivals.Run(ctx, i, connect, rand.New(rand.NewPCG(r.seed, uint64(proctest.LoadClients+i)))) })
	}
	if _, err := r.Client().CreateKey(ctx, api.KeyCreateRequest{Name: r.signs(), Type: "ecdsa-p256"}); err != nil {
		r.T.Fatal(err)
	}
	all, makes := r.NewClient(), r.NewClient()
	clients.Go(func() {
		r.uses.run(ctx, 20*time.Millisecond, func(ctx context.Context, _ int) error { return r.sign(ctx, all) })
	})
	clients.Go(func() {
		r.made.run(ctx, 200*time.Millisecond, func(ctx context.Context, n int) error {
			name, now := fmt.Sprintf("%s-probe-%d", r.l.Folder, n), int64(0)
			if _, err := makes.CreateKey(ctx, api.KeyCreateRequest{Name: name, Type: "ecdsa-p256"}); err != nil {
				return err
			}
			_, _ = makes.Do(ctx, api.KeyDelete, api.KeyDeleteRequest{Key: name, AfterSeconds: &now}, new(api.Key)) // a card has room for few keys
			return nil
		})
	})
	return func() {
		cancel()
		clients.Wait()
	}
}
