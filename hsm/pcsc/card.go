//go:build pkcs11

package pcsc

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/hsm/helper"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Options says which card to open.
type Options struct {
	// Serial is the serial in the card's certificate.
	Serial string
	// Timeout is how long one exchange may take; 0 is DefaultTimeout. An exchange in which a
	// card makes keys or wipes itself may take LongTimeout, or Timeout if that is longer.
	// Checking one reader may take three seconds, or Timeout if that is shorter.
	Timeout time.Duration
	// Pulled is called after an idle card was pulled, so that its owner can look at once. It must
	// not wait. It may be nil.
	Pulled func()
}

const (
	// DefaultTimeout is for one ordinary exchange. The slowest, the private operation of
	// RSA-4096, takes a few seconds.
	DefaultTimeout = 20 * time.Second
	// LongTimeout is for an exchange in which a card searches for primes, which has no upper
	// bound: cards take minutes for RSA-4096.
	LongTimeout = 10 * time.Minute

	listTimeout    = 10 * time.Second // for listing the readers, and for each card that List asks
	searchTimeout  = 3 * time.Second  // for each reader in a search, since the others wait
	closeTimeout   = 2 * time.Second
	releaseTimeout = 3 * time.Second // until pcscd has released the card of a dead helper
	retryDelay     = 50 * time.Millisecond
)

// socketVariable names the socket of another pcscd than the system's.
const socketVariable = "PCSCLITE_CSOCK_NAME"

// Names of operations in errors.
const (
	opConnect  = "connect"
	opTransmit = "transmit"
)

// emptyCommandSize is the size of a command without data: its header and the length of the answer.
const emptyCommandSize = 5

// Instructions. GENERATE ASYMMETRIC KEY PAIR and INITIALIZE may take LongTimeout. Without data,
// INITIALIZE only asks for the free memory.
const (
	insGenerate   = 0x46
	insInitialise = 0x50
	insSelect     = 0xA4
)

// Card is one card, in any reader. It implements smartcard.Card.
type Card struct {
	options Options
	conn    serviceConn

	lock         chan struct{} // held by an exchange, even after its caller has left
	reader       string        // the last reader that had the card
	helperDiedAt time.Time     // when a helper of this Card last died
	timedOut     bool          // an exchange was cut off, and the card was not connected again since
	resetPending bool          // the card lost its state, and the caller had left before it was told

	watcher *watcher // nil: none
}

var _ smartcard.Card = (*Card)(nil)

// serviceConn is a connection to the service, usually in a helper process.
type serviceConn interface {
	Call(ctx context.Context, request []byte) ([]byte, error)
	CallFor(ctx context.Context, limit time.Duration, request []byte, late func(answer []byte, err error)) ([]byte, error)
	Close() error
}

func newHelper() (serviceConn, error) {
	return helper.New(helper.Options{Service: serviceName, Environment: []string{socketVariable}})
}

// Open finds the card and reserves it for this process until Close. If no reader has the card,
// the error wraps hsm.ErrGone, and names the cards that there are and the readers that could
// not be asked. If the card is known to be in a reader and another program uses it, the error
// wraps hsm.ErrInUse. Other errors: ErrNoService, ErrRefused, ErrNoReader, ErrSilent, a
// *helper.CrashError.
func Open(ctx context.Context, options Options) (*Card, error) {
	p, err := newHelper()
	if err != nil {
		return nil, err
	}
	return open(ctx, options, p)
}

func open(ctx context.Context, options Options, p serviceConn) (*Card, error) {
	if options.Timeout == 0 {
		options.Timeout = DefaultTimeout
	}
	c := newCard(options, p)
	if err := c.connect(ctx); err != nil {
		return nil, errors.Join(err, p.Close())
	}
	c.startWatcher()
	return c, nil
}

func newCard(options Options, p serviceConn) *Card {
	return &Card{options: options, conn: p, lock: make(chan struct{}, 1)}
}

// Transmit sends one command, as smartcard.Card demands. If the card is not connected any more,
// Transmit searches for it and returns smartcard.ErrReset. When ctx ends, Transmit returns, but
// the exchange continues until it is done or its own timeout ends: a working card is not cut
// off because its caller has left. The next Transmit waits for that exchange.
func (c *Card) Transmit(ctx context.Context, command []byte) ([]byte, error) {
	select {
	case c.lock <- struct{}{}:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if err := ctx.Err(); err != nil {
		<-c.lock
		return nil, err
	}
	if c.resetPending {
		c.resetPending = false
		<-c.lock
		return nil, smartcard.ErrReset
	}
	request := append(append(make([]byte, 0, 1+len(command)), requestTransmit), command...)
	defer secret.Wipe(request)
	limit := c.commandTimeout(command)
	handle := func(response []byte, err error) ([]byte, error) {
		return c.handleResponse(opTransmit, c.reader, limit, response, err)
	}
	response, err := c.conn.CallFor(ctx, limit, request, func(response []byte, err error) {
		response, err = handle(response, err)
		c.resetPending = err == nil && response[0] == responseReset
		secret.Wipe(response)
		<-c.lock
	})
	switch {
	case errors.Is(err, helper.ErrLeft):
		return nil, ctx.Err()
	case err != nil && err == ctx.Err():
		<-c.lock
		return nil, err
	}
	response, err = handle(response, err)
	if err == nil && response[0] == responseNoCard {
		return nil, c.reconnect(ctx)
	}
	<-c.lock
	switch {
	case err != nil:
		return nil, err
	case response[0] == responseReset:
		return nil, smartcard.ErrReset
	}
	return response[1:], nil
}

// reconnect searches for the card, and releases the turn when the search has ended, even if its
// caller has left before.
func (c *Card) reconnect(ctx context.Context) error {
	done := make(chan error, 1)
	go func() {
		err := c.connect(context.WithoutCancel(ctx))
		c.resetPending = err == nil && ctx.Err() != nil
		<-c.lock
		done <- err
	}()
	select {
	case err := <-done:
		if err != nil {
			return err
		}
		return smartcard.ErrReset
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (c *Card) commandTimeout(command []byte) time.Duration {
	if len(command) > emptyCommandSize && (command[1] == insGenerate || command[1] == insInitialise) {
		return max(LongTimeout, c.options.Timeout)
	}
	return c.options.Timeout
}

// call sends one request to the service, with a timeout of its own.
func (c *Card) call(ctx context.Context, op, reader string, request []byte, timeout time.Duration) ([]byte, error) {
	limited, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	response, err := c.conn.Call(limited, request)
	switch {
	case err != nil && ctx.Err() != nil:
		c.helperDiedAt = time.Now()
		return nil, ctx.Err()
	case errors.Is(err, context.DeadlineExceeded):
		err = helper.ErrLimit
	}
	return c.handleResponse(op, reader, timeout, response, err)
}

// handleResponse turns the service's answer, or the helper's failure to give one, into a result. Its
// caller must hold the turn.
func (c *Card) handleResponse(op, reader string, timeout time.Duration, response []byte, err error) ([]byte, error) {
	switch {
	case errors.Is(err, helper.ErrLimit):
		c.helperDiedAt = time.Now()
		c.timedOut = c.timedOut || op == opTransmit
		return nil, fmt.Errorf("pcsc: %s %s: no answer within %v: %w: %s", op, reader, words.Duration(timeout), ErrSilent, remedyReplug)
	case err != nil:
		c.helperDiedAt = time.Now()
		return nil, fmt.Errorf("pcsc: %s %s: %w", op, reader, err)
	case len(response) == 0:
		return nil, fmt.Errorf("pcsc: %s %s: the helper's answer is empty", op, reader)
	case response[0] == responseError && len(response) == 5:
		return nil, &Error{Op: op, Reader: reader, Code: binary.BigEndian.Uint32(response[1:])}
	}
	return response, nil
}

// Close releases the card, which loses its power. A running exchange is cut off, and its
// Transmit ends with an error.
func (c *Card) Close() error {
	c.watcher.close()
	select {
	case c.lock <- struct{}{}:
		ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
		_, _ = c.conn.Call(ctx, []byte{requestDisconnect}) // otherwise pcscd soon notices that the helper is gone
		cancel()
		<-c.lock
	default:
	}
	return c.conn.Close()
}
