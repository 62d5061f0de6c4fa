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
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
)

// Command returns the command nodectl console.
func Command(a *cli.App) *cobra.Command {
	var listen string
	var open bool
	c := &cobra.Command{
		Use: "console", Short: "watch the cluster, approve ceremonies and manage keys in a browser", Args: cobra.NoArgs,
		Long: `Serves a web console on this machine until interrupted, and prints its address. Paste
the address into a browser, or pass --open.

The console shows nodes, devices, shares, clients, operators, audit records, backups,
the failures that the cluster tolerates, and the findings of cluster diagnose. You can
approve and deny ceremonies, approve and cancel plans, provision blank devices, revoke
clients, and create, rotate, disable and delete keys, as far as your role allows. The
console uses your key and cluster file. The key never reaches the browser.

The address contains a secret: anyone who opens it can act as you until the console
stops. Each address works once, for one tab, and then a new one is printed. Do not
put it on a browser's command line, which other users can read. The console keeps
running after its terminal closes; use --timeout to limit how long it runs.`,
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
				return cli.WithHint("specify another port with --listen; port 0 selects a free port", err)
			}
			return serve(ctx, a, log.Logger, listener, cluster, open)
		},
	}
	c.Flags().StringVar(&listen, "listen", "127.0.0.1:0", "loopback `IP:PORT` to listen on; port 0 selects a free port")
	c.Flags().BoolVar(&open, "open", false,
		"open the console with the program in $BROWSER, or else with the default browser")
	return c
}

// parseLoopback parses the value of --listen. It rejects host names, which could resolve to any address.
func parseLoopback(text string) (netip.AddrPort, error) {
	at, err := netip.ParseAddrPort(text)
	if err != nil || !at.Addr().IsLoopback() {
		return at, cli.WithHint(
			"use 127.0.0.1:PORT or [::1]:PORT; to connect from another machine, forward the same port with ssh -L",
			usage.Errorf("--listen %.80q must be a loopback IP address with a port", text))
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
		a.Infof("a browser has opened the console; if that was not you, stop the console now. Address for another tab:")
		if err := show(next); err != nil {
			a.Infof("note: cannot print the address for another tab: %v; restart the console if you need one", err)
		}
	})
	defer listener.Close()

	a.Infof("this address works once; anyone who opens it can act with your key until you stop the console:")
	first := g.address()
	if err := show(first); err != nil {
		return err
	}
	if open {
		remove, err := openBrowser(a, first)
		if err != nil {
			a.Infof("note: cannot start a browser: %v; open the address manually", err)
		}
		defer remove()
	}

	server := &http.Server{Handler: g.handler(cluster.endpoints(), a.HintFor)}
	if err := service.ServeHTTP(ctx, server, listener, log); err != nil {
		return fmt.Errorf("the console stopped: %w; run nodectl console again", err)
	}
	return nil
}
