// Package daemon is nodectl run.
package daemon

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/internal/certfile"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/unixsocket"
)

func RunCommand(a *cli.App, start Opener) *cobra.Command {
	var cfg settings.Config
	var path string
	var check bool
	c := &cobra.Command{
		Use: "run --config FILE", Short: "run a node", Args: cobra.NoArgs,
		Long: `Runs a node until SIGTERM or an interrupt. A setting is a flag, else an
environment variable (--api-listen is KEYCUSTODIAN_API_LISTEN), else a field of
the YAML file (api-listen), else its default. Unknown fields are refused.

A node that lacks its seal secret or PIN starts sealed, answers health, says
what is missing and waits for it on its socket (nodectl device enter).

It exits 4 if another start would fail in the same way: the node was removed from
its cluster, or its data folder is damaged, belongs to another node, or is older
than the data that the node had.`,
		Example: `  nodectl run --config /etc/keycustodian/config.yaml
  nodectl run --dir /var/lib/keycustodian --listen 10.0.0.1:7400 --seal-source credential:seal
  nodectl run --config config.yaml --check`,
		RunE: func(c *cobra.Command, _ []string) error {
			if err := cfg.Load(c.Context(), c, a.Getenv, path); err != nil {
				return err
			}
			if check {
				if err := checkStart(&cfg); err != nil {
					return err
				}
				warnOfSeal(c.Context(), a, &cfg)
				warnOfPINs(c.Context(), a, &cfg)
				warnOfSinks(c.Context(), a, &cfg)
				if _, err := os.Stat(cfg.Backups.Dir); cfg.Backups.Dir != "" && err != nil {
					a.Say("warning: backup-dir: %v: the node makes it, even if its disk is not mounted", err)
				}
				return errors.Join(checkCertificate(a, &cfg), a.Show(cfg.Shown(), func(w io.Writer) {
					for _, s := range cfg.Settings() {
						cli.Row(w, s.Name+":", cfg.Shown()[s.Name])
					}
				}))
			}
			unix.Umask(0o077)
			if err := secret.Harden(); err != nil {
				return fmt.Errorf("keep secrets out of core dumps: %w", err)
			}
			return Serve(c.Context(), a, &cfg, start)
		},
	}
	c.Flags().StringVar(&path, "config", "", "YAML `FILE`")
	c.Flags().BoolVar(&check, "check", false, "check the configuration, print it, and do not run")
	cfg.Add(c)
	return c
}

// checkStart returns an error for settings with which the node could not start or prove its share.
func checkStart(cfg *settings.Config) error {
	if err := drivers.Check(cfg.Device); errors.Is(err, drivers.ErrNoHardware) {
		return cli.Hint(localdevice.DeviceWay(err), fmt.Errorf("device: %w", err))
	} else if err != nil {
		return cli.Hint("correct the device's URI", fmt.Errorf("device: %w", err))
	}
	if err := drivers.Check(cfg.Scratch); cfg.Scratch != "" && err != nil {
		return cli.Hint("correct the scratch device's URI", fmt.Errorf("scratch: %w", err))
	}
	if err := unixsocket.CheckPath(cfg.Socket); err != nil {
		return cli.Hint("set socket to a shorter path", fmt.Errorf("socket: %w", err))
	}
	return nil
}

// warnOfSeal warns of a file with the seal secret that cannot be used: the node would start sealed.
func warnOfSeal(ctx context.Context, a *cli.App, cfg *settings.Config) {
	path, isFile := strings.CutPrefix(cfg.SealSource, "file:")
	if info, err := os.Stat(path); !isFile || err == nil && info.Mode()&os.ModeNamedPipe != 0 { // a pipe can be read only once
		return
	}
	source, err := secret.ParseSource(cfg.SealSource, "seal secret")
	if err == nil {
		var read *secret.Bytes
		read, err = secret.Key(ctx, source, "seal secret")
		read.Wipe()
	}
	if err != nil {
		a.Say("warning: seal-source: %v", err)
	}
}

// checkCertificate warns if the ordinary certificate expires soon, and returns an error if it
// cannot be used.
func checkCertificate(a *cli.App, cfg *settings.Config) error {
	if cfg.APICert == "" {
		return nil
	}
	pair := certfile.Open(cfg.APICert, cfg.APICertKey)
	trouble := pair.Trouble(time.Now())
	if pair.Current() == nil {
		return cli.Hint("api-cert and api-cert-key are PEM files of one pair, which the node's user can read", errors.New("api-cert: "+trouble))
	}
	if trouble != "" {
		a.Say("warning: api-cert: %s", trouble)
	}
	return nil
}

// warnOfPINs warns of PIN files that cannot be read: the node would run without the device. Other
// sources can be read only once, or only by the node's service.
func warnOfPINs(ctx context.Context, a *cli.App, cfg *settings.Config) {
	for _, device := range []struct{ setting, uri string }{{"device", cfg.Device}, {"scratch", cfg.Scratch}} {
		_, query, _ := strings.Cut(device.uri, "?")
		values, _ := url.ParseQuery(strings.ReplaceAll(query, "+", "%2B")) // as the drivers read it, which have checked it
		for _, pin := range []struct{ name, from string }{{"PIN", values.Get("pin-source")}, {"SO-PIN", values.Get("so-pin-source")}} {
			if !strings.HasPrefix(pin.from, "file:") {
				continue
			}
			source, err := secret.ParseSource(pin.from, pin.name)
			if err == nil {
				var read *secret.Bytes
				read, err = source(ctx)
				read.Wipe()
			}
			if err != nil {
				a.Say("warning: %s: %v", device.setting, err)
			}
		}
	}
}

// warnOfSinks warns of audit sinks whose files are missing or cannot be read. It sends nothing.
func warnOfSinks(ctx context.Context, a *cli.App, cfg *settings.Config) {
	sinks, _ := cfg.Sinks() // Load has read them
	for _, sink := range sinks {
		if err := sink.Check(ctx); err != nil {
			a.Say("warning: audit sink %s: %v", sink.Name, err)
		}
	}
}
