package e2e

import (
	"context"
	"crypto/tls"
	"net"
	"os"
	"os/exec"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// nginx reports its new TLS connections a second, with its key in a file and behind the agent of each build.
func (s peers) nginx(b *testing.B) {
	sides := map[string]func() caller{}
	for side, p := range s.ours {
		dir := startNginx(b, p)
		sides[side] = func() caller { return handshakes(dir + "/agent.tls") }
		sides["file"] = func() caller { return handshakes(dir + "/file.tls") }
	}
	compareRates(b, 8, 500, sides, "file")
}

const nginxSetup = `
cat > openssl.cnf <<END
openssl_conf = a
[a]
engines = b
[b]
pkcs11 = c
[c]
engine_id = pkcs11
MODULE_PATH = $(ls /usr/lib/*/pkcs11/p11-kit-client.so)
init = 1
END
key=pkcs11:object=` + signingKey + `
openssl req -x509 -subj /CN=localhost -new -engine pkcs11 -keyform engine -key $key -out agent.crt
openssl req -x509 -subj /CN=localhost -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout file.key -out file.crt
cat > nginx.conf <<END
daemon off; worker_processes 2; user root; pid nginx.pid; error_log stderr crit;
env P11_KIT_SERVER_ADDRESS; env OPENSSL_CONF;
events {}
http {
	access_log off; ssl_session_cache off;
	client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
	server { listen unix:$PWD/file.tls ssl; ssl_certificate file.crt; ssl_certificate_key file.key; }
	server {
		listen unix:$PWD/agent.tls ssl;
		ssl_certificate agent.crt; ssl_certificate_key "engine:pkcs11:$key;type=private";
	}
}
END
`

// startNginx runs an agent and nginx until the benchmark ends, and returns the folder of their sockets.
func startNginx(b *testing.B, p *benchCluster) string {
	dir := p.startAgent(b)
	env := append(os.Environ(), "P11_KIT_SERVER_ADDRESS=unix:path="+dir+"/pkcs11", "OPENSSL_CONF="+dir+"/openssl.cnf")
	if (&programs{dir, env}).run(b, nginxSetup, func(string) {}); b.Failed() {
		b.FailNow()
	}
	c := exec.CommandContext(b.Context(), "nginx", "-p", dir, "-c", "nginx.conf")
	c.Env, c.Cancel = env, func() error { return c.Process.Signal(syscall.SIGTERM) }
	must(b, c.Start())
	b.Cleanup(func() { c.Wait() })
	proctest.Eventually(b, "nginx answers", handshakes(dir+"/agent.tls"))
	return dir
}

func handshakes(socket string) caller {
	return func(context.Context) error {
		conn, err := net.Dial("unix", socket)
		if err != nil {
			return err
		}
		defer conn.Close()
		conn.SetDeadline(time.Now().Add(proctest.SettleTime))
		return tls.Client(conn, &tls.Config{InsecureSkipVerify: true}).Handshake()
	}
}
