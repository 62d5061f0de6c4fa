//go:build pkcs11

package pcsc

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/hsm/internal/helper"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Options specifies the card to open and configures its connection.
type Options struct {
	// Serial is the serial in the card's certificate.
	Serial string
	// Timeout limits one exchange, which is a command and its response. Zero means DefaultTimeout.
	// Generating a key pair or initialising the card may take LongTimeout, or Timeout if that is longer.
	// During a search, a query of one reader may take three seconds, or Timeout if that is shorter.
	Timeout time.Duration
	// Pulled, if not nil, is called when an idle card is found to be removed or disconnected, so that
	// its owner can react immediately. It must not block.
	Pulled func()
}

const (
	// DefaultTimeout is the default limit for an ordinary exchange. The slowest of these, an RSA-4096
	// private-key operation, takes a few seconds.
	DefaultTimeout = 20 * time.Second
	// LongTimeout is the limit for generating a key pair or initialising the card. The search for primes
	// has no upper bound, and takes a card minutes for RSA-4096.
	LongTimeout = 10 * time.Minute

	listTimeout    = 10 * time.Second // limits listing the readers, and each query that List makes
	searchTimeout  = 3 * time.Second  // limits each query in a search, which delays the other readers
	closeTimeout   = 2 * time.Second
	releaseTimeout = 3 * time.Second // how long pcscd may take to release the card of a dead helper
	retryDelay     = 50 * time.Millisecond
)

// socketVariable is the environment variable that overrides the path of pcscd's socket.
const socketVariable = "PCSCLITE_CSOCK_NAME"

// These are names of operations, as they appear in errors.
const (
	opConnect  = "connect"
	opTransmit = "transmit"
)

// emptyCommandSize is the size of a command without data: a 4-byte header and the expected response length.
const emptyCommandSize = 5

// These are the instruction codes (the second byte of a command) of GENERATE ASYMMETRIC KEY PAIR,
// INITIALIZE and SELECT.
const (
	insGenerate   = 0x46
	insInitialise = 0x50
	insSelect     = 0xA4
)

// Card is an exclusive connection to the card with a given serial, in whichever reader it is inserted.
// It implements [smartcard.Card].
//
// A helper, which is a child process, makes the PC/SC calls and is killed if one times out. Card sends it
// the requests defined in service.go. The first byte of each response is a status, such as responseReset.
// When the connection is lost, Card searches all readers for the serial again.
type Card struct {
	options Options
	conn    serviceConn

	// lock is a mutex that guards the four fields below. It is a channel so that waiting can be cancelled:
	// a send acquires it, and unlock releases it. An exchange holds the lock until the exchange completes,
	// even if its caller has stopped waiting.
	lock         chan struct{}
	reader       string    // the reader in which the card was last found
	helperDiedAt time.Time // when a helper of this Card last died or was killed
	timedOut     bool      // an exchange timed out, and the card has not been reconnected since
	resetPending bool      // the card was reset or reconnected while no caller waited; the next Transmit reports it

	watcher *watcher // detects the removal of an idle card; nil until startWatcher is called
}

var _ smartcard.Card = (*Card)(nil)

// serviceConn is a connection to the service that makes the PC/SC calls, usually in a helper process.
// If ctx is done after the request was sent, Call kills the helper. CallFor instead returns
// helper.ErrLeft, and passes the eventual result to late. See [helper.Helper].
type serviceConn interface {
	Call(ctx context.Context, request []byte) ([]byte, error)
	CallFor(ctx context.Context, limit time.Duration, request []byte,
		late func(response []byte, err error)) ([]byte, error)
	Close() error
}

func newHelper() (serviceConn, error) {
	return helper.New(helper.Options{Service: serviceName, Environment: []string{socketVariable}})
}

// Open finds the card with options.Serial and reserves it for this process until [Card.Close].
//
// If the card is not found, the error wraps hsm.ErrGone, and lists the other cards and the readers that
// could not be queried. If the card is known to be in a reader but another program uses it, the error
// wraps hsm.ErrInUse. Other errors include [ErrNoService], [ErrRefused], [ErrNoReader], [ErrSilent] and
// *helper.CrashError.
func Open(ctx context.Context, options Options) (*Card, error) {
	conn, err := newHelper()
	if err != nil {
		return nil, err
	}
	return open(ctx, options, conn)
}

func open(ctx context.Context, options Options, conn serviceConn) (*Card, error) {
	if options.Timeout == 0 {
		options.Timeout = DefaultTimeout
	}
	c := newCard(options, conn)
	if err := c.connect(ctx); err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	c.startWatcher()
	return c, nil
}

func newCard(options Options, conn serviceConn) *Card {
	return &Card{options: options, conn: conn, lock: make(chan struct{}, 1)}
}

func (c *Card) unlock() { <-c.lock }

// Transmit sends one command to the card and returns its response. If the card is no longer connected,
// Transmit searches for it instead, and returns [smartcard.ErrReset] if it is found. That error means
// that the card has lost its state and that the command was not sent.
//
// When ctx is done, Transmit returns, but the exchange continues until it completes or times out, so
// that a cancelled request does not disconnect a working card. The next Transmit waits for that exchange.
func (c *Card) Transmit(ctx context.Context, command []byte) ([]byte, error) {
	select {
	case c.lock <- struct{}{}:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if err := ctx.Err(); err != nil {
		c.unlock()
		return nil, err
	}
	if c.resetPending {
		c.resetPending = false
		c.unlock()
		return nil, smartcard.ErrReset
	}

	// The command may contain a secret such as a PIN, so its copy is wiped.
	request := append(append(make([]byte, 0, 1+len(command)), requestTransmit), command...)
	defer secret.Wipe(request)
	limit := c.commandTimeout(command)
	handle := func(response []byte, err error) ([]byte, error) {
		return c.handleResponse(opTransmit, c.reader, limit, response, err)
	}
	finishInBackground := func(response []byte, err error) {
		response, err = handle(response, err)
		c.resetPending = err == nil && response[0] == responseReset
		secret.Wipe(response)
		c.unlock()
	}
	response, err := c.conn.CallFor(ctx, limit, request, finishInBackground)
	switch {
	case errors.Is(err, helper.ErrLeft): // cancelled after sending; finishInBackground will release the lock
		return nil, ctx.Err()
	case err != nil && err == ctx.Err(): // cancelled before sending; finishInBackground will not run
		c.unlock()
		return nil, err
	}

	response, err = handle(response, err)
	if err == nil && response[0] == responseNoCard {
		return nil, c.reconnect(ctx) // releases the lock
	}
	c.unlock()
	switch {
	case err != nil:
		return nil, err
	case response[0] == responseReset:
		return nil, smartcard.ErrReset
	}
	return response[1:], nil
}

// reconnect searches for the card, and returns smartcard.ErrReset if it is found. The caller must hold
// c.lock. The search releases the lock when it completes, and continues in the background if ctx is done.
func (c *Card) reconnect(ctx context.Context) error {
	done := make(chan error, 1)
	go func() {
		err := c.connect(context.WithoutCancel(ctx))
		// A caller that has stopped waiting misses ErrReset, so the next Transmit must return it.
		c.resetPending = err == nil && ctx.Err() != nil
		c.unlock()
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

// commandTimeout returns the time limit for command. INITIALIZE without data only queries the free
// memory, so it has the ordinary limit.
func (c *Card) commandTimeout(command []byte) time.Duration {
	if len(command) > emptyCommandSize && (command[1] == insGenerate || command[1] == insInitialise) {
		return max(LongTimeout, c.options.Timeout)
	}
	return c.options.Timeout
}

// call sends one request to the service. If timeout expires or ctx is done while the request is in
// progress, the helper is killed. op and reader describe the request in errors.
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

// handleResponse converts the outcome of a call to the service into a non-empty response or an error,
// and records timeouts and helper failures in c. The caller must hold c.lock or be the only user of c.
func (c *Card) handleResponse(op, reader string, timeout time.Duration, response []byte, err error) ([]byte, error) {
	switch {
	case errors.Is(err, helper.ErrLimit): // the call timed out, and the helper was killed
		c.helperDiedAt = time.Now()
		c.timedOut = c.timedOut || op == opTransmit
		return nil, fmt.Errorf("pcsc: %s %s: timed out after %v: %w: %s",
			op, reader, words.Duration(timeout), ErrSilent, remedyReplug)
	case err != nil:
		c.helperDiedAt = time.Now()
		return nil, fmt.Errorf("pcsc: %s %s: %w", op, reader, err)
	case len(response) == 0:
		return nil, fmt.Errorf("pcsc: %s %s: internal error: empty response from the helper process", op, reader)
	case response[0] == responseError && len(response) == 5: // the status byte and a 4-byte error code
		return nil, &Error{Op: op, Reader: reader, Code: binary.BigEndian.Uint32(response[1:])}
	}
	return response, nil
}

// Close powers the card down, releases it and stops the helper. An exchange in progress is aborted, and
// its Transmit returns an error.
func (c *Card) Close() error {
	c.watcher.close()
	select {
	case c.lock <- struct{}{}:
		ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
		// If this call fails, pcscd releases the card when it notices that the helper has exited.
		_, _ = c.conn.Call(ctx, []byte{requestDisconnect})
		cancel()
		c.unlock()
	default: // the card is busy; stopping the helper aborts the call in progress
	}
	return c.conn.Close()
}
