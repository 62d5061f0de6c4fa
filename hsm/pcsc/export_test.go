//go:build pkcs11

package pcsc

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/ebfe/scard"
)

// OpenHere is Open without a helper process: PC/SC is called in this process.
func OpenHere(ctx context.Context, options Options) (*Card, error) {
	return open(ctx, options, here{new(service)})
}

type here struct{ *service }

func (h here) Call(_ context.Context, request []byte) ([]byte, error) { return h.handle(request), nil }

func (h here) CallFor(_ context.Context, _ time.Duration, request []byte, _ func([]byte, error)) ([]byte, error) {
	return h.handle(request), nil
}

func (h here) Close() error { return nil }

// OpenAndCountTimeouts is Open, and also returns the sum of the timeouts that expired. Unlike the
// time that Open takes, that sum is the same on a busy machine.
func OpenAndCountTimeouts(ctx context.Context, options Options) (*Card, time.Duration, error) {
	p, err := newHelper()
	if err != nil {
		return nil, 0, err
	}
	counter := &timeoutCounter{serviceConn: p}
	card, err := open(ctx, options, counter)
	return card, time.Duration(counter.expired.Load()), err
}

type timeoutCounter struct {
	serviceConn
	expired atomic.Int64
}

func (c *timeoutCounter) Call(ctx context.Context, request []byte) ([]byte, error) {
	deadline, _ := ctx.Deadline()
	timeout := time.Until(deadline)
	answer, err := c.serviceConn.Call(ctx, request)
	if errors.Is(err, context.DeadlineExceeded) {
		c.expired.Add(int64(timeout))
	}
	return answer, err
}

// LimitOf returns how long a command may take.
func LimitOf(options Options, command []byte) time.Duration {
	return newCard(options, nil).commandTimeout(command)
}

// Bare connects to the card in a reader with PC/SC only.
func Bare(reader string) (transmit func(command []byte) ([]byte, error), err error) {
	system, err := scard.EstablishContext()
	if err != nil {
		return nil, err
	}
	card, err := system.Connect(reader, scard.ShareExclusive, scard.ProtocolAny)
	if err != nil {
		return nil, err
	}
	return card.Transmit, nil
}

// Shared connects to the card in a reader as another program does that shares it.
func Shared(reader string) (transmit func(command []byte) ([]byte, error), release func() error, err error) {
	system, err := scard.EstablishContext()
	if err != nil {
		return nil, nil, err
	}
	card, err := system.Connect(reader, scard.ShareShared, scard.ProtocolAny)
	if err != nil {
		return nil, nil, errors.Join(err, system.Release())
	}
	return card.Transmit, system.Release, nil
}

// Forget makes this process ask all cards again, as a new process does.
func Forget() { identities.fillAndPrune(nil) }

// Age makes all answers of cards older.
func Age(by time.Duration) {
	identities.mu.Lock()
	defer identities.mu.Unlock()
	for name, s := range identities.entries {
		s.identifiedAt = s.identifiedAt.Add(-by)
		identities.entries[name] = s
	}
}
