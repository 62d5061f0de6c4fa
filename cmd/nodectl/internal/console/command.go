// Package console implements nodectl console, which serves a web page on a loopback address. The page shows the
// cluster and acts on it with the caller's key.
//
// Start with cluster.endpoints, which lists the operations that the page can request, and with guard, which
// authenticates those requests. The caller's key never reaches the browser.
package console

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
)

// Command returns the command nodectl console.
func Command(a *cli.App) *cobra.Command {
	var listen string
	var open bool
	c := &cobra.Command{
		Use: "console", Short: "watch the cluster, approve ceremonies and manage keys in a browser", Args: cobra.NoArgs,
		Long: `Serves a web page on this machine until it is interrupted, and prints its address. The
page shows nodes, devices and shares, which failures the cluster tolerates, and the
findings of cluster diagnose, and also clients, operators, audit records and backups.
In it you approve and deny ceremonies, approve and cancel plans, provision blank
devices, revoke clients, and make, rotate, disable and delete keys.
It acts with your key and your
cluster file, as the other commands do, and offers what your role allows. The key
never reaches the browser.

The address contains a secret: whoever opens it acts as you until the console
ends. Each address works once, for one tab; then the next one is printed. Paste it
into the browser, or give --open. Do not pass it to a browser on a command line,
which other users can read. The console outlives its terminal: --timeout ends it.`,
		Example: `  nodectl console --open
  nodectl console --listen 127.0.0.1:7480 --timeout 1h`,
		RunE: func(c *cobra.Command, _ []string) error {
			at, err := parseLoopback(listen)
			if err != nil {
				return err
			}
			ctx, cancel := a.Context(c)
			defer cancel()
			service.IgnoreHUPAndPIPE()
			if err := service.SetNonDumpable(); err != nil {
				return err
			}
			log := service.NewLog(a.Err)
			a.Err = log // requests write to a.Err concurrently, and log serialises their writes

			cluster, err := connect(ctx, a)
			if err != nil {
				return err
			}
			defer cluster.close()
			listener, err := net.Listen("tcp", at.String())
			if err != nil {
				return cli.WithHint("give another port with --listen; port 0 is any free one", err)
			}
			return serve(ctx, a, log.Logger, listener, cluster, open)
		},
	}
	c.Flags().StringVar(&listen, "listen", "127.0.0.1:0", "loopback `IP:PORT` of the page; port 0 is any free one")
	c.Flags().BoolVar(&open, "open", false,
		"open the page with the program in $BROWSER, else with the desktop's browser")
	return c
}

// parseLoopback parses the value of --listen. It rejects host names, which could resolve to any address.
func parseLoopback(text string) (netip.AddrPort, error) {
	at, err := netip.ParseAddrPort(text)
	if err != nil || !at.Addr().IsLoopback() {
		return at, cli.WithHint(
			"give 127.0.0.1:PORT or [::1]:PORT; from another machine, forward the same port with ssh -L",
			cli.UsageErrorf("--listen %.80q is no loopback address with a port", text))
	}
	return at, nil
}

// serve prints the console's URL and serves requests until ctx is done. If open is true, it also starts a browser.
func serve(
	ctx context.Context, a *cli.App, log *slog.Logger, listener net.Listener, cluster *cluster, open bool,
) error {
	show := func(address string) error {
		return a.PrintResult(map[string]string{"address": address}, func(w io.Writer) { cli.Row(w, address) })
	}
	// Each URL works once. When a browser has used one, the guard passes the next URL to this callback.
	g := newGuard(listener.Addr().String(), func(next string) {
		a.Infof("a browser has opened the console; if that was not you, end it now. For another tab:")
		if err := show(next); err != nil {
			a.Infof("note: the next address was not printed: %v", err)
		}
	})
	defer listener.Close()

	a.Infof("whoever opens this address acts with your key until you end the console; it works once:")
	first := g.address()
	if err := show(first); err != nil {
		return err
	}
	if open {
		remove, err := openBrowser(a, first)
		if err != nil {
			a.Infof("note: no browser was opened: %v; paste the address into one", err)
		}
		defer remove()
	}

	server := &http.Server{Handler: g.handler(cluster.endpoints(), a.HintFor)}
	if err := service.ServeHTTP(ctx, server, listener, log); err != nil {
		return fmt.Errorf("the console stopped: %w", err)
	}
	return nil
}
