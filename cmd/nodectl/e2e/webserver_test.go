package e2e

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// workerID is the user and the group www-data.
const workerID = 33

// publicFolder returns a folder that all users may enter, with a path that is short enough for a socket.
func publicFolder(t testing.TB) string {
	t.Helper()
	folder, err := os.MkdirTemp("", "p")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(folder) })
	if err := os.Chmod(folder, 0o755); err != nil {
		t.Fatal(err)
	}
	return folder
}

// installNodectl puts a new file nodectl into a folder, as an upgrade of the package does.
func installNodectl(t testing.TB, folder string) {
	t.Helper()
	const script = `install -m 755 "$1" "$2.new" && mv "$2.new" "$2"`
	if out, err := exec.Command("sh", "-c", script, "sh", proctest.Program(t, "nodectl"), filepath.Join(folder, "nodectl")).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
}

// process is a live process.
type process struct {
	pid, uid int
	name     string
}

// processesWith returns the live processes whose command line or working folder has a text.
func processesWith(text string) (found []process) {
	folders, _ := filepath.Glob("/proc/[0-9]*")
	for _, folder := range folders {
		line, _ := os.ReadFile(folder + "/cmdline") // empty for a zombie
		working, _ := os.Readlink(folder + "/cwd")
		if len(line) == 0 || !strings.Contains(string(line)+working, text) {
			continue
		}
		var p process
		status, _ := os.ReadFile(folder + "/status")
		for line := range strings.Lines(string(status)) {
			fmt.Sscanf(line, "Name: %s", &p.name)
			fmt.Sscanf(line, "Pid: %d", &p.pid)
			fmt.Sscanf(line, "Uid: %d", &p.uid)
		}
		if p.pid != 0 {
			found = append(found, p)
		}
	}
	return found
}

// webKey is a version of a key, with its certificate.
type webKey struct {
	uri, certificate string
	trusted          *x509.CertPool
}

// webServer is nginx or Apache as a daemon, with a port for each key.
type webServer struct {
	t         *testing.T
	kind      string // nginx, or Apache's event or prefork
	dir       string
	env       []string
	addresses []string
	keys      []webKey
}

func startWebServer(t *testing.T, kind string, env []string, keys []webKey) *webServer {
	s := &webServer{t: t, kind: kind, dir: publicFolder(t), env: env}
	for range keys {
		s.addresses = append(s.addresses, proctest.FreeAddress(t))
	}
	t.Cleanup(func() {
		for _, p := range processesWith(s.dir + "/") {
			syscall.Kill(p.pid, syscall.SIGKILL)
		}
		if log, _ := os.ReadFile(s.dir + "/run/log"); t.Failed() {
			t.Logf("log of %s:\n%s", kind, log[max(0, len(log)-4000):])
		}
	})
	if err := os.Mkdir(s.dir+"/run", 0o755); err != nil {
		t.Fatal(err)
	}
	s.configure(keys)
	s.start()
	return s
}

const (
	nginxSettings = `env P11_KIT_SERVER_ADDRESS; env OPENSSL_CONF; user www-data; worker_processes 2; pid pid; error_log log; events {}
http { access_log off; client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
%s}`
	nginxSite      = "server { listen %s ssl; ssl_certificate %s; ssl_certificate_key \"engine:pkcs11:%s\"; }\n"
	apacheSettings = `LoadModule mpm_KIND_module /usr/lib/apache2/modules/mod_mpm_KIND.so
LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
LoadModule ssl_module /usr/lib/apache2/modules/mod_ssl.so
ServerName localhost
PidFile pid
ErrorLog log
User www-data
Group www-data
StartServers 2
ServerLimit 4
%s`
	apacheSite = "Listen %[1]s\n<VirtualHost %[1]s>\nSSLEngine on\nSSLCertificateFile %[2]s\nSSLCertificateKeyFile \"%[3]s\"\n</VirtualHost>\n"
)

// configure writes the settings. They count from the next start or reload.
func (s *webServer) configure(keys []webKey) {
	settings, site := strings.ReplaceAll(apacheSettings, "KIND", s.kind), apacheSite
	if s.kind == "nginx" {
		settings, site = nginxSettings, nginxSite
	}
	var sites strings.Builder
	for i, key := range keys {
		fmt.Fprintf(&sites, site, s.addresses[i], key.certificate, key.uri)
	}
	s.keys = keys
	if err := os.WriteFile(s.dir+"/run/conf", fmt.Appendf(nil, settings, sites.String()), 0o644); err != nil {
		s.t.Fatal(err)
	}
}

func (s *webServer) start() {
	s.t.Helper()
	if err := s.tryStart(); err != nil {
		s.t.Fatal(err)
	}
	s.awaitWorkersBut(nil)
}

// tryStart runs the start command with an empty log. The command must end, and so must its output, although the
// relay that it has started goes on.
func (s *webServer) tryStart() error {
	os.Remove(s.dir + "/run/log")
	ctx, cancel := context.WithTimeout(s.t.Context(), proctest.SettleTime)
	defer cancel()
	c := exec.CommandContext(ctx, "apache2", "-d", s.dir+"/run", "-f", "conf")
	if s.kind == "nginx" {
		c = exec.CommandContext(ctx, "nginx", "-p", s.dir+"/run", "-c", "conf", "-e", "log")
	}
	c.Dir, c.Env, c.WaitDelay = s.dir+"/run", s.env, proctest.SettleTime
	if out, err := c.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w\n%s", s.kind, err, out)
	}
	return nil
}

// workers returns the processes of the server that are not root's.
func (s *webServer) workers() []process {
	return slices.DeleteFunc(processesWith(s.dir+"/"), func(p process) bool { return p.uid != workerID })
}

func (s *webServer) signal(signal syscall.Signal) {
	s.t.Helper()
	text, _ := os.ReadFile(s.dir + "/run/pid")
	master, err := strconv.Atoi(strings.TrimSpace(string(text)))
	if err == nil {
		err = syscall.Kill(master, signal)
	}
	if err != nil {
		s.t.Fatalf("%s has ended: %v", s.kind, err)
	}
}

// awaitWorkersBut waits until there are workers, and none of the former ones.
func (s *webServer) awaitWorkersBut(former []process) {
	s.t.Helper()
	proctest.Eventually(s.t, s.kind+" has new workers", func(context.Context) error {
		if log, _ := os.ReadFile(s.dir + "/run/log"); strings.Contains(string(log), "emerg]") {
			s.t.Fatalf("%s has refused its settings", s.kind)
		}
		if now := s.workers(); len(now) < 2 || slices.ContainsFunc(now, func(p process) bool { return slices.Contains(former, p) }) {
			return fmt.Errorf("workers: %v, before: %v", now, former)
		}
		return nil
	})
}

// reload reloads all servers gracefully, and waits for their new workers.
func reload(servers []*webServer) {
	former := map[*webServer][]process{}
	for _, s := range servers {
		if former[s] = s.workers(); s.kind == "nginx" {
			s.signal(syscall.SIGHUP)
		} else {
			s.signal(syscall.SIGUSR1)
		}
	}
	for _, s := range servers {
		s.awaitWorkersBut(former[s])
	}
}

// refusesReload reloads nginx, waits until it has refused that, and empties its log.
func (s *webServer) refusesReload() {
	s.t.Helper()
	s.signal(syscall.SIGHUP)
	proctest.Eventually(s.t, "nginx refuses the reload", func(context.Context) error {
		if log, _ := os.ReadFile(s.dir + "/run/log"); !strings.Contains(string(log), "[emerg]") {
			return fmt.Errorf("its log:\n%s", log)
		}
		return os.Truncate(s.dir+"/run/log", 0)
	})
}

func (s *webServer) stop() {
	s.t.Helper()
	s.signal(syscall.SIGTERM)
	awaitNone(s.t, s.dir+"/")
}

// awaitNone waits until processesWith finds nothing.
func awaitNone(t *testing.T, text string) {
	t.Helper()
	proctest.Eventually(t, "processes have ended", func(context.Context) error {
		if left := processesWith(text); len(left) > 0 {
			return fmt.Errorf("left: %v", left)
		}
		return nil
	})
}

// handshake makes a full handshake with the server's key of this number.
func (s *webServer) handshake(ctx context.Context, key int) error {
	ctx, cancel := context.WithTimeout(ctx, proctest.SettleTime)
	defer cancel()
	dialer := tls.Dialer{Config: &tls.Config{RootCAs: s.keys[key].trusted, ServerName: "localhost"}}
	conn, err := dialer.DialContext(ctx, "tcp", s.addresses[key])
	if err != nil {
		return fmt.Errorf("%s with %s: %w", s.kind, s.keys[key].uri, err)
	}
	conn.Close()
	return nil
}

// serves makes handshakes with each key, enough for all workers to get some.
func (s *webServer) serves(ctx context.Context) (err error) {
	for i := 0; i < 6*len(s.keys) && err == nil; i++ {
		err = s.handshake(ctx, i%len(s.keys))
	}
	return err
}
