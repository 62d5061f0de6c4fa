package daemon

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/internal/pki/certfile"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/unixsocket"
	"github.com/keycustodian/keycustodian/node"
)

// checker checks a configuration against this machine, and changes nothing.
type checker struct {
	cfg *settings.Config
	// warn gets what cannot be decided here, or does no harm yet.
	warn func(format string, args ...any)
	// starting is set if a start follows at once, and not under a service manager later.
	starting bool
}

// checkStartable returns the first reason for which a start ends. A start calls it before it creates anything.
func (c *checker) checkStartable() error {
	if err := drivers.Check(c.cfg.Device); errors.Is(err, drivers.ErrNoHardware) {
		return cli.WithHint(localdevice.DeviceHint(err), fmt.Errorf("device %s: %w", drivers.Redact(c.cfg.Device), err))
	} else if err != nil { // a node that starts sealed opens its device much later
		return localdevice.WithDeviceHint(c.cfg, err)
	}
	if err := checkDirCreatable(c.cfg.Dir); err != nil {
		return cli.WithHint("make the data folder for the node's user, or name another with dir", fmt.Errorf("data folder: %w", err))
	}
	if err := c.checkAddresses(); err != nil {
		return WithStartHint(c.cfg, err)
	}
	if path := c.cfg.PIDFile; path != "" && !c.warnIfRuntimeDirMissing("pid-file", path) {
		if err := c.checkFileWritable(path); err != nil {
			return cli.WithHint("name a file that the node's user can write", fmt.Errorf("pid-file: %w", err))
		}
	}
	return nil
}

// checkAddresses checks that the node can listen.
func (c *checker) checkAddresses() error {
	if err := unixsocket.CheckPath(c.cfg.Socket); err != nil {
		return &node.SocketError{Path: c.cfg.Socket, Err: err}
	}
	if _, err := os.Lstat(filepath.Join(c.cfg.Dir, "identity")); err == nil && c.starting {
		return nil // the start finds it out, and leaves nothing new behind
	}
	listeners := node.Config{Dir: c.cfg.Dir, Listen: c.cfg.Listen, APIListen: c.cfg.APIListen, Socket: c.cfg.Socket}
	listeners.TransitListen = c.cfg.TransitListen
	if !c.starting && isDataDirLocked(c.cfg.Dir) {
		c.warn("a node runs in %s: its ports and its socket may be in use", c.cfg.Dir)
		for _, address := range []string{c.cfg.Listen, c.cfg.APIListen, c.cfg.TransitListen} {
			if err := (node.Config{Listen: address}).Available(); err != nil && !errors.Is(err, syscall.EADDRINUSE) {
				return err
			}
		}
		listeners = node.Config{}
	}
	if c.warnIfRuntimeDirMissing("socket", c.cfg.Socket) {
		listeners.Socket = ""
		return listeners.Available()
	}
	if err := listeners.Available(); err != nil {
		return err
	}
	if err := c.checkFileCreatable(c.cfg.Socket); err != nil {
		return &node.SocketError{Path: c.cfg.Socket, Err: err}
	}
	return nil
}

// warnIfRuntimeDirMissing reports whether a file's folder is missing in /run, where systemd makes it for the start.
func (c *checker) warnIfRuntimeDirMissing(setting, path string) bool {
	dir := filepath.Dir(path)
	if _, err := os.Stat(dir); c.starting || filepath.Dir(dir) != "/run" || !errors.Is(err, fs.ErrNotExist) {
		return false
	}
	c.warn("%s: %s is missing: the node starts only under a unit with RuntimeDirectory=%s", setting, dir, filepath.Base(dir))
	return true
}

// runCheck is nodectl run --check. Beyond what ends a start it refuses all with which the node would run,
// but not do what its configuration says.
func runCheck(ctx context.Context, a *cli.App, cfg *settings.Config) error {
	c := &checker{cfg: cfg, warn: func(format string, args ...any) { a.Infof("warning: "+format, args...) }}
	if err := c.checkStartable(); err != nil {
		return err
	}
	var errs []error
	for _, step := range []func(context.Context) error{
		c.checkDataDir, c.checkDevices, c.checkCertificate, c.checkJWKS, c.checkAuditSinks, c.checkBackupDir, c.checkHealthPort,
	} {
		if err := step(ctx); err != nil {
			errs = append(errs, err)
		}
	}
	if len(errs) > 0 {
		return errors.Join(errs...)
	}
	if info, err := os.Stat(cfg.Dir); err == nil && int(info.Sys().(*syscall.Stat_t).Uid) != os.Geteuid() {
		c.warn("%s belongs to another user: to check that user's rights, run the check as that user", cfg.Dir)
	}
	return a.PrintResult(cfg.Redacted(), func(w io.Writer) {
		for _, s := range cfg.Settings() {
			cli.Row(w, s.Name+":", cfg.Redacted()[s.Name])
		}
	})
}

// errSecretNotRead stands for a secret that the check must not read, or that only the node's service gets.
var errSecretNotRead = errors.New("the secret is not read")

// checkDataDir checks the node's configuration, its seal secret and its own files.
func (c *checker) checkDataDir(ctx context.Context) error {
	config, err := NodeConfig(c.cfg, nil)
	if err != nil {
		return err
	}
	if !IsRereadableSource(c.cfg.SealSource) {
		config.Seal = func(context.Context) (*secret.Bytes, error) { return nil, errSecretNotRead }
	}
	switch err := config.Check(ctx); {
	case err == nil, errors.Is(err, errSecretNotRead):
		return nil
	case errors.Is(err, node.ErrSealed):
		return cli.WithHint("seal-source must give this node's seal secret; for one that is typed at each start, set it to prompt",
			fmt.Errorf("seal-source: %w", err))
	case errors.Is(err, node.ErrConfig):
		return &cli.UsageError{Cause: err}
	default:
		return WithStartHint(c.cfg, err)
	}
}

// checkCertificate checks the ordinary certificate. One that has expired still serves this project's clients.
func (c *checker) checkCertificate(context.Context) error {
	if c.cfg.APICert == "" {
		return nil
	}
	pair := certfile.Open(c.cfg.APICert, c.cfg.APICertKey)
	warning := pair.Warning(time.Now())
	if pair.Current() == nil {
		return cli.WithHint("api-cert and api-cert-key are PEM files of one pair, which the node's user can read", errors.New("api-cert: "+warning))
	}
	if warning != "" {
		c.warn("api-cert: %s", warning)
	}
	return nil
}

// checkJWKS checks the authorities for the hosts of issuers. It sends nothing.
func (c *checker) checkJWKS(context.Context) error { return node.JWKS{CAFile: c.cfg.JWKSCA}.Check() }

// checkAuditSinks checks the files that audit sinks name. It sends nothing.
func (c *checker) checkAuditSinks(ctx context.Context) error {
	sinks, _ := c.cfg.Sinks() // Load has read them
	var errs []error
	for _, sink := range sinks {
		err := sink.Check(ctx)
		if path, isFile := strings.CutPrefix(sink.Name, "file:"); isFile && err == nil {
			err = c.checkFileWritable(path)
		}
		switch {
		case err == nil:
		case errors.Is(err, secret.ErrNoCredentials):
			c.warn("audit sink %s: %v", sink.Name, err)
		default:
			errs = append(errs,
				cli.WithHint("see docs/tasks/audit.md; while a required sink fails, the node uses no keys", fmt.Errorf("audit sink %s: %w", sink.Name, err)))
		}
	}
	return errors.Join(errs...)
}

func (c *checker) checkBackupDir(context.Context) error {
	dir := c.cfg.Backups.Dir
	if dir == "" {
		return nil
	}
	if err := checkDirCreatable(dir); err != nil {
		return cli.WithHint("make the folder for the node's user", fmt.Errorf("backup-dir: %w", err))
	}
	if _, err := os.Stat(dir); err != nil {
		c.warn("backup-dir: %v: the node makes it, even if its disk is not mounted", err)
	}
	return nil
}

// IsRereadableSource reports whether a check may read a secret. Pipes and descriptors can be read only once.
func IsRereadableSource(source string) bool {
	if strings.HasPrefix(source, "credential:") {
		return os.Getenv("CREDENTIALS_DIRECTORY") != ""
	}
	path, isFile := strings.CutPrefix(source, "file:")
	info, err := os.Stat(path)
	return isFile && (err != nil || info.Mode()&os.ModeNamedPipe == 0)
}

// isDataDirLocked reports whether a node has locked a data folder.
func isDataDirLocked(dir string) bool {
	lock, err := os.Open(filepath.Join(dir, "lock"))
	if err != nil {
		return false
	}
	defer lock.Close()
	return errors.Is(unix.Flock(int(lock.Fd()), unix.LOCK_SH|unix.LOCK_NB), unix.EWOULDBLOCK)
}
