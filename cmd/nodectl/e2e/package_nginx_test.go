package e2e

import (
	"crypto/tls"
	"crypto/x509"
	"net"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// startNginx gives Debian's service nginx the key app/www, with the recipes of the manual.
func (m machine) startNginx() {
	m.site.t.Helper()
	agent, recipes := readPage(m.site.t, "integration/agent.md"), readPage(m.site.t, "integration/agent-pkcs11.md")
	module, _, _ := strings.Cut(recipes.find("export MODULE="), "\n")
	m.run(module + `
export NODECTL_KEY=$PWD/app.pem NODECTL_CLUSTER=$PWD/cluster.json
eval "$(nodectl agent --dir /run/keycustodian-agent --env)"
ln -s /etc/keycustodian-agent certificates
` + recipes.find("cat > openssl.cnf"))
	server := regexp.MustCompile(`(?s)server \{.*?\}`).FindString(nginxRecipe)
	server = strings.Replace(server, "KEY_LINES", recipes.find("ssl_certificate_key"), 1)
	m.run("cat > /etc/nginx/sites-enabled/default <<'END'\n" + server + "\nEND")
	// The first handshake of a worker starts its relay. That must not happen while apt has removed nodectl for a moment.
	m.run("sed -i 's/^worker_processes .*/worker_processes 1;/' /etc/nginx/nginx.conf")
	m.run(agent.find("usermod"))
	// On a busy machine a start of the agent may take longer than a relay usually waits.
	m.run(strings.Replace(recipes.find("nginx.service.d"), "--relay", "--relay --patience "+proctest.SettleTime.String(), 1))
}

// servesDuring makes handshakes with nginx before, during and after a step. None may fail.
func (m machine) servesDuring(step func()) {
	t := m.site.t
	t.Helper()
	certificate, err := os.ReadFile(m.guest.path("/etc/keycustodian-agent/www.crt"))
	m.site.must(err)
	config := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: "localhost"}
	config.RootCAs.AppendCertsFromPEM(certificate)
	handshake := func() error {
		conn, err := tls.DialWithDialer(&net.Dialer{Timeout: proctest.SettleTime}, "tcp", "127.0.0.1:8443", config)
		if err == nil {
			conn.Close()
		}
		return err
	}
	m.site.must(handshake())
	done, ended := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		count, pace := 0, time.Tick(100*time.Millisecond)
		for ; proctest.IsOpen(done); <-pace {
			count++
			if err := handshake(); err != nil {
				t.Errorf("handshake %d: %v", count, err)
				return
			}
		}
		t.Logf("nginx has served %d handshakes", count)
	}()
	func() {
		defer func() { close(done); <-ended }()
		m.keeps("nginx.service", step)
	}()
	m.run("systemctl reload nginx")
	m.site.must(handshake())
}
