package daemon

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/internal/pki/certfile"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
	"github.com/keycustodian/keycustodian/internal/system/unixsocket"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// checker validates a configuration against this machine without changing anything. Every startup runs checkStartable.
// "nodectl run --check" runs all the checks, possibly while the node is running in another process.
//
// The seal secret encrypts the node's secrets on disk. A node without it starts "sealed", and waits for it.
type checker struct {
	cfg *settings.Config
	// warn reports a problem that is harmless so far, or that the check cannot confirm. Only --check uses it.
	warn func(format string, args ...any)
	// starting is true if this process is about to start the node. It is false for --check, after which a service
	// manager may start the node in a different environment.
	starting bool
	// skipsNodeFiles omits the data directory, the certificate and the secrets of the node's device, because the node
	// is running with these settings and checks those files itself.
	skipsNodeFiles bool
}

// checkStartable returns the first problem it finds that would prevent the node from starting. StartWithTiming
// calls it before creating any files.
func (c *checker) checkStartable() error {
	if err := fipsmode.CheckNode(); err != nil {
		return err
	}
	if err := drivers.Check(c.cfg.Device); errors.Is(err, drivers.ErrNoHardware) {
		return hints.Wrap(localdevice.DeviceHint(err), fmt.Errorf("device %s: %w", drivers.Redact(c.cfg.Device), err))
	} else if err != nil { // report this now, because a node that starts sealed opens its device much later
		return localdevice.WithDeviceHint(c.cfg, err)
	}
	if err := checkDirCreatable(c.cfg.Dir); err != nil {
		return hints.Wrap("create the data directory, owned by the node's user, or change the dir setting",
			fmt.Errorf("data directory: %w", err))
	}
	if err := c.checkAddresses(); err != nil {
		return WithStartHint(c.cfg, err)
	}
	if path := c.cfg.PIDFile; path != "" && c.isRuntimeDirPending(path) {
		c.warnRuntimeDirMissing("pid-file", path)
	} else if path != "" {
		if err := c.checkFileWritable(path); err != nil {
			return hints.Wrap("specify a file that the node's user can write", fmt.Errorf("pid-file: %w", err))
		}
	}
	return nil
}

// checkAddresses checks that the node can listen on its TCP addresses and its Unix socket.
func (c *checker) checkAddresses() error {
	if err := unixsocket.CheckPath(c.cfg.Socket); err != nil {
		return &node.SocketError{Path: c.cfg.Socket, Err: err}
	}
	// At startup, the remaining checks only prevent a first start from creating the node's files and then failing on
	// an unusable address. If the identity file exists, this is not a first start, so they are left to node.Open.
	if _, err := os.Lstat(filepath.Join(c.cfg.Dir, "identity")); err == nil && c.starting {
		return nil
	}

	// node.Config.Available tests whether a node could listen at each address that is set.
	listeners := node.Config{Dir: c.cfg.Dir, Listen: c.cfg.Listen, APIListen: c.cfg.APIListen, Socket: c.cfg.Socket}
	listeners.TransitListen = c.cfg.TransitListen
	if !c.starting && isDataDirLocked(c.cfg.Dir) {
		c.warn("a node is already running in %s, so the check ignores whether its ports and socket are free", c.cfg.Dir)
		for _, address := range []string{c.cfg.Listen, c.cfg.APIListen, c.cfg.TransitListen} {
			if err := (node.Config{Listen: address}).Available(); err != nil && !errors.Is(err, syscall.EADDRINUSE) {
				return err
			}
		}
		listeners = node.Config{} // the running node may hold the listeners, so do not check them again
	}

	if c.isRuntimeDirPending(c.cfg.Socket) {
		c.warnRuntimeDirMissing("socket", c.cfg.Socket)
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

// isRuntimeDirPending reports whether the parent of path is a missing directory directly under /run, which systemd can
// still create when it starts the unit. If c.starting is set, it is too late for that, and the result is false.
func (c *checker) isRuntimeDirPending(path string) bool {
	dir := filepath.Dir(path)
	_, err := os.Stat(dir)
	return !c.starting && filepath.Dir(dir) == "/run" && errors.Is(err, fs.ErrNotExist)
}

func (c *checker) warnRuntimeDirMissing(setting, path string) {
	dir := filepath.Dir(path)
	c.warn("%s: %s does not exist, so the node will start only in a systemd unit with RuntimeDirectory=%s",
		setting, dir, filepath.Base(dir))
}

// Check validates cfg against this machine, for "nodectl run --check". It fails if the node would not start, and also
// if the node would run but not behave as configured. It reports lesser problems to warn.
func Check(ctx context.Context, cfg *settings.Config, warn func(format string, args ...any)) error {
	c := &checker{cfg: cfg, warn: warn}
	if err := c.checkStartable(); err != nil {
		return err
	}

	if errs, _ := c.checkSettings(ctx); len(errs) > 0 {
		return errors.Join(errs...)
	}

	if info, err := os.Stat(cfg.Dir); err == nil && int(info.Sys().(*syscall.Stat_t).Uid) != os.Geteuid() {
		c.warn("%s belongs to another user; run the check as that user to test their permissions", cfg.Dir)
	}
	return nil
}

// checkSettings runs the checks that follow checkStartable. fatal reports whether one of the problems would keep the
// node from starting or from using keys.
func (c *checker) checkSettings(ctx context.Context) (problems []error, fatal bool) {
	// Edited settings may come with a new unit, whose credentials and writable paths a running node does not have.
	isUnedited := c.skipsNodeFiles
	for _, step := range []struct {
		check func(context.Context) error
		fatal bool
	}{
		{c.checkDataDir, isUnedited}, {c.checkDevice, true}, {c.checkScratch, false}, {c.checkCertificate, true},
		{c.checkJWKS, false}, {c.checkRequiredSinks, isUnedited}, {c.checkBestEffortSinks, false},
		{c.checkBackupDir, false}, {c.checkHealthPort, true},
	} {
		if err := step.check(ctx); err != nil {
			problems, fatal = append(problems, err), fatal || step.fatal
		}
	}
	return problems, fatal
}

// checkRestart runs the checks of "nodectl run --check" inside the node, which was started with the settings running.
func checkRestart(ctx context.Context, running *settings.Config) (problems []error, fatal bool) {
	next, err := running.Reload(ctx)
	if err != nil {
		return []error{err}, true
	}
	isUnchanged := maps.Equal(next.Digests(), running.Digests())
	c := &checker{cfg: next, warn: func(string, ...any) {}, skipsNodeFiles: isUnchanged}
	if startErr := c.checkStartable(); startErr != nil {
		return []error{startErr}, true
	}
	return c.checkSettings(ctx)
}

// errSecretNotRead is returned in place of a secret that the check must not consume, or that is available only to
// the node's service.
var errSecretNotRead = errors.New("the configuration check does not read this secret")

// checkDataDir checks the node's configuration, its seal secret and the files in its data directory.
func (c *checker) checkDataDir(ctx context.Context) error {
	if c.skipsNodeFiles {
		return nil
	}
	config, err := NodeConfig(c.cfg, nil)
	if err != nil {
		return err
	}
	if !IsRereadableSource(c.cfg.SealSource) {
		// config.Check calls Seal to fetch the seal secret. Leave the secret unread, and skip the checks that need it.
		config.Seal = func(context.Context) (*secret.Bytes, error) { return nil, errSecretNotRead }
	}

	switch err := config.Check(ctx); {
	case err == nil, errors.Is(err, errSecretNotRead):
		return nil
	case errors.Is(err, node.ErrSealed):
		return hints.Wrap(
			"point seal-source at this node's seal secret, or set it to prompt to enter the secret at each start",
			fmt.Errorf("seal-source: %w", err))
	case errors.Is(err, node.ErrConfig):
		return &usage.Error{Cause: err}
	default:
		return WithStartHint(c.cfg, err)
	}
}

// checkCertificate checks the optional TLS certificate in the api-cert setting. An expired certificate causes only
// a warning, because this project's own clients can still connect.
func (c *checker) checkCertificate(context.Context) error {
	if c.cfg.APICert == "" || c.skipsNodeFiles {
		return nil
	}
	pair := certfile.Open(c.cfg.APICert, c.cfg.APICertKey)
	warning := pair.Warning(time.Now())
	if pair.Current() == nil {
		return hints.Wrap("api-cert and api-cert-key must be matching PEM files that the node's user can read",
			errors.New("api-cert: "+warning))
	}
	if warning != "" {
		c.warn("api-cert: %s", warning)
	}
	return nil
}

// checkJWKS checks the CA file that authenticates the hosts from which the node fetches JSON Web Key Sets.
// It does not contact those hosts.
func (c *checker) checkJWKS(context.Context) error { return node.JWKS{CAFile: c.cfg.JWKSCA}.Check() }

func (c *checker) checkRequiredSinks(ctx context.Context) error { return c.checkAuditSinks(ctx, true) }

func (c *checker) checkBestEffortSinks(ctx context.Context) error {
	return c.checkAuditSinks(ctx, false)
}

// checkAuditSinks checks the files of the required or of the other audit sinks. It sends nothing to the sinks.
func (c *checker) checkAuditSinks(ctx context.Context, required bool) error {
	sinks, _ := c.cfg.Sinks() // Config.Load has already validated the sinks
	var errs []error
	for _, sink := range sinks {
		if sink.Required != required {
			continue
		}
		err := sink.Check(ctx)
		if path, isFile := strings.CutPrefix(sink.Name, "file:"); isFile && err == nil {
			err = c.checkFileWritable(path)
		}
		if errors.Is(err, secret.ErrNoCredentials) { // systemd passes credentials only to the node's service
			c.warn("audit sink %s: %v; its credential was not checked, because systemd passes it only to the service",
				sink.Name, err)
		} else if err != nil {
			errs = append(errs,
				hints.Wrap("see docs/tasks/audit.md; while a required sink fails, the node refuses key operations",
					fmt.Errorf("audit sink %s: %w", sink.Name, err)))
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
		return hints.Wrap("create the directory, owned by the node's user", fmt.Errorf("backup-dir: %w", err))
	}
	if _, err := os.Stat(dir); err != nil {
		c.warn("backup-dir: %v; check the path, and that its disk is mounted. "+
			"The node creates a missing directory, so backups could go to the wrong disk", err)
	}
	return nil
}

// IsRereadableSource reports whether a check can read a secret from source without consuming it. That is true of a
// file other than a named pipe, and of a systemd credential if this process was given credentials. Pipes and file
// descriptors can be read only once. The result is true for a missing file, so that reading it reports the error.
func IsRereadableSource(source string) bool {
	if strings.HasPrefix(source, "credential:") {
		return os.Getenv("CREDENTIALS_DIRECTORY") != ""
	}
	path, isFile := strings.CutPrefix(source, "file:")
	info, err := os.Stat(path)
	return isFile && (err != nil || info.Mode()&os.ModeNamedPipe == 0)
}

// isDataDirLocked reports whether a running node holds the lock on the data directory dir.
func isDataDirLocked(dir string) bool {
	lock, err := os.Open(filepath.Join(dir, "lock"))
	if err != nil {
		return false
	}
	defer lock.Close()
	return errors.Is(unix.Flock(int(lock.Fd()), unix.LOCK_SH|unix.LOCK_NB), unix.EWOULDBLOCK)
}
