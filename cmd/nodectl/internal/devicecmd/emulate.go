package devicecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/node/client/retry"
)

// redialDelay is how long an emulated card waits before it connects to its reader again.
const redialDelay = 500 * time.Millisecond

// deviceEmulate returns the command "nodectl device emulate".
func deviceEmulate(a *cli.App) *cobra.Command {
	var dir, host string
	var port uint16
	var latency time.Duration
	c := &cobra.Command{
		Use: "emulate", Short: "plug an emulated SmartCard-HSM into a virtual reader, for tests", Args: cobra.NoArgs,
		Long: `Runs a SmartCard-HSM in software and plugs it into a virtual reader. pcscd, OpenSC
and smartcard-hsm: URIs then use it like a real card. The reader is vsmartcard's
vpcd (Debian: vsmartcard-vpcd), which listens on port 35963 for the first reader
and 35964 for the second. The card reconnects whenever the connection is lost.
The command runs until SIGTERM or an interrupt, which removes the card.

Use the card only for tests and development, because it does not protect its keys.
They are in this process's memory, and --dir stores them next to the secret that
decrypts them. vpcd accepts connections from anyone on all interfaces, so run both
programs in a network namespace or behind a firewall.

A new card's directory contains test-root.cvc, a root certificate for trying out
nodectl key attest. Its private key is public, so the attestation proves nothing.`,
		Example: `  nodectl device emulate
  nodectl device emulate --dir card-2 --port 35964`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			service.IgnoreHUPAndPIPE()
			card, err := openEmulatedCard(dir, latency)
			if err != nil {
				return err
			}
			defer card.Close()
			a.Infof("this emulated card is for tests and development only: do not store real keys on it")
			shown := map[string]string{"serial": card.Serial(), "dir": dir}
			if err := a.PrintResult(shown, func(w io.Writer) { cli.Row(w, card.Serial()) }); err != nil {
				return err
			}
			return serveCard(ctx, a, card, net.JoinHostPort(host, strconv.Itoa(int(port))))
		},
	}
	c.Flags().StringVar(&dir, "dir", "", "store the card in `DIR`; by default it is lost when this command exits")
	cli.DurationVar(c.Flags(), &latency, "takes", 0,
		"simulated `TIME` per key operation; real cards reportedly sign in 170ms (P-256) or 600ms (RSA-2048)")
	c.Flags().StringVar(&host, "host", "127.0.0.1", "`HOST` of the virtual reader")
	c.Flags().Uint16Var(&port, "port", 35963, "`PORT` of the virtual reader")
	return c
}

// openEmulatedCard opens or creates the card in dir, or creates one in memory if dir is empty. latency is
// the simulated duration of a key operation.
func openEmulatedCard(dir string, latency time.Duration) (*applet.Card, error) {
	if latency < 0 || latency > time.Minute {
		return nil, usage.Errorf("--takes must be between 0s and 1m, got %v", latency)
	}
	options := applet.Options{Dir: dir, UseTime: latency}
	if dir == "" {
		return applet.New(options)
	}
	card, err := applet.Open(options)
	var pathErr *os.PathError
	switch {
	case errors.Is(err, hsm.ErrStorage) && errors.As(err, &pathErr) && filepath.Base(pathErr.Path) == "quirks.json":
		// The user writes this optional file to adjust the card's behaviour, and can therefore repair it.
		return nil, cli.WithHint(
			"correct that file, or delete it; see docs/tasks/smartcard-hsm.md#emulate-a-card", pathErr)
	case errors.Is(err, hsm.ErrInUse):
		return nil, cli.WithHint(
			"stop the other nodectl device emulate process that uses this card, or pass a different --dir",
			fmt.Errorf("%s: %w", dir, err))
	case errors.Is(err, hsm.ErrStorage):
		return nil, cli.WithHint("set --dir to a directory that nodectl device emulate created, or to a new path",
			fmt.Errorf("%s: %w", dir, err))
	}
	return card, err
}

// serveCard connects the card to the virtual reader at the given address and serves it until ctx is done.
// It reconnects whenever the connection is lost, for example when pcscd restarts. Cancellation is the
// normal way to stop, so only an expired deadline is an error.
func serveCard(ctx context.Context, a *cli.App, card *applet.Card, reader string) error {
	line := a.ProgressLine()
	defer line.End()
	for {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", reader)
		if err == nil {
			line.Show("the card is in the reader at " + reader)
			err = card.Serve(ctx, conn)
		}
		switch {
		case errors.Is(ctx.Err(), context.DeadlineExceeded):
			return ctx.Err()
		case ctx.Err() != nil:
			return nil
		case err != nil:
			line.Show(fmt.Sprintf(
				"cannot reach the virtual reader, retrying (is pcscd running with vsmartcard-vpcd?): %v", err))
		default:
			line.Show("the reader at " + reader + " closed the connection, reconnecting")
		}
		_ = retry.Sleep(ctx, redialDelay) // if ctx is done, the next iteration returns
	}
}
