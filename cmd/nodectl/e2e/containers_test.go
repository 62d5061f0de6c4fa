package e2e

import (
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// These requests create a key on node a of the compose file, and sign "hello" with it on node b.
const (
	createInContainer = `echo "X-Vault-Token: $(cat app.token)" | curl -fsS --cacert tls/cert.pem -H @- \
    -d '{"type": "ecdsa-p256"}' https://127.0.0.1:8201/v1/transit/keys/first`
	signInContainer = `echo "X-Vault-Token: $(cat app.token)" | curl -fsS --cacert tls/cert.pem -H @- \
    -d '{"input": "aGVsbG8="}' https://127.0.0.1:8202/v1/transit/sign/first`
)

// docs/getting-started/containers.md runs as printed, with free ports and a project name of its own.
func TestContainers(t *testing.T) {
	requireDocker(t)
	t.Parallel()
	h, page := newDockerHost(t), readPage(t, "getting-started/containers.md")
	// The C library is linked in, since a build without cgo would compile most packages again.
	mustRun(t, `go build -buildvcs=false "$1" -ldflags='-s -w -linkmode=external -extldflags=-static' -o "$2" ..`,
		proctest.Trimpath(), h.path("static"))
	h.packImage(h.path("static"))
	page.blocks = slices.DeleteFunc(page.blocks, isForCards)
	load := page.next("docker load")
	nodectl := h.createFiles(load, page.next("person new"))
	h.paste(page.next("compose up"))
	h.poll("docker compose logs | grep -c msg=running", `(?m)^3$`)
	h.awaitProbes("unready\n503")
	h.paste(page.next("node setup"))
	h.paste(nodectl + page.next("cluster setup"))

	public := transitPublicKey(t, h.paste(createInContainer))
	signs := func() {
		t.Helper()
		h.awaitProbes("ready\n200")
		_, text, _ := strings.Cut(h.paste(signInContainer), "vault:v1:")
		text, _, _ = strings.Cut(text, `"`)
		signature, err := base64.StdEncoding.DecodeString(text)
		if digest := sha256.Sum256([]byte("hello")); err != nil || !ecdsa.VerifyASN1(public, digest[:], signature) {
			t.Fatalf("the signature %q is wrong: %v", text, err)
		}
	}
	signs()

	h.paste("export B=$(docker compose ps -q b)")
	h.poll(`docker inspect -f '{{.State.Health.Status}} {{.HostConfig.ReadonlyRootfs}}' $B`, `^healthy true`)
	h.poll(`cat /proc/$(docker inspect -f '{{.State.Pid}}' $B)/status`,
		`(?s)Uid:\s+7400\s.*VmLck:\s+[1-9].*CapBnd:\s+0+\n.*NoNewPrivs:\s+1`)
	h.paste(page.next("--force-recreate") + "test -z $(docker ps -aq --filter id=$B)")
	signs()

	h.paste("chown 0 b.seal; docker compose restart; export B=$(docker compose ps -q b)")
	h.awaitProbes("sealed\n503")
	const healthcheck = `docker exec $B $(docker inspect -f '{{join (slice .Config.Healthcheck.Test 1) " "}}' `
	h.paste(". ./.env; " + healthcheck + "$IMAGE)")
	h.poll(healthcheck+"$B) || echo exit $?", "exit 3")
	h.paste("cat b.seal | docker compose exec -T b nodectl seal enter --source fd:0")
	signs()
	page.end()

	limits := h.paste("docker inspect -f 'no swap: {{and .HostConfig.Memory (eq .HostConfig.Memory .HostConfig.MemorySwap)}}' $B")
	if !strings.Contains(limits, "no swap: true") {
		t.Errorf("the compose file allows swapping: %s", limits)
	}
}

// isForCards reports whether a block is in the part of the page that TestAContainerUsesACard runs.
func isForCards(b *block) bool { return b.heading == "Use cards" }

func requireDocker(t *testing.T) {
	t.Helper()
	testtier.Programs(t, "gcc", "curl", "openssl")
	testtier.Root(t)
	if out, err := exec.Command("docker", "info").CombinedOutput(); err != nil {
		if os.Getenv("CI") == "true" {
			t.Fatalf("CI needs a running Docker engine: %v\n%s", err, out)
		}
		testtier.Release(t) // make deps installs no Docker
	}
}

// dockerHost is a place with the compose file.
type dockerHost struct {
	*place
	project string
	local   *strings.Replacer // what differs from the page and the compose file
}

// newDockerHost accepts pairs of a text in the page and its replacement.
func newDockerHost(t *testing.T, differences ...string) dockerHost {
	t.Helper()
	differences = append(differences,
		"amd64", runtime.GOARCH, "sudo ", "",
		"nodectl node setup", "nodectl  node setup", // so that substitutions adds no flags
		"--config /var/lib/", "--config /var/lib/./", // nor replaces this path, which is in the container
		"  read_only:", "  dns: [127.0.0.1]\n  read_only:", // Docker would forward the name of a stopped node
	)
	for _, port := range []string{"8201", "8202", "8203", "7411", "7412", "7413"} {
		differences = append(differences, "127.0.0.1:"+port, proctest.FreeAddress(t))
	}
	if exec.Command("docker", "compose", "version").Run() != nil {
		differences = append(differences, "docker compose", "docker-compose")
	}
	project := "test" + strings.ToLower(rand.Text()[:8])
	h := dockerHost{newSite(t).at("host"), project, strings.NewReplacer(differences...)}
	compose, err := os.ReadFile(filepath.Join(docs, "examples/compose.yaml"))
	h.site.must(err)
	h.run("mkdir -p docs/examples; export COMPOSE_PROJECT_NAME=" + project)
	h.site.must(os.WriteFile(h.path("docs/examples/compose.yaml"), []byte(h.local.Replace(string(compose))), 0o644))
	t.Cleanup(func() {
		mustRun(t, h.local.Replace(`cd "$1"; docker compose -p "$2" down -v --rmi all`), h.path("cluster"), project)
	})
	return h
}

// packImage writes the image of a nodectl binary where make packages would.
func (h dockerHost) packImage(program string) {
	h.site.t.Helper()
	mustRun(h.site.t, `cd ../../../packaging; go run -modfile= "$1" . -image -out "$2" -program "$3" -version "$4"`,
		proctest.Trimpath(), h.path("bin/packages"), program, h.project)
}

// createFiles runs the first two blocks of the page. It returns the definition of the shell function nodectl, which
// does not outlast its block.
func (h dockerHost) createFiles(load, secrets string) (nodectl string) {
	h.site.t.Helper()
	h.paste(load)
	nodectl = load[strings.Index(load, "nodectl()"):]
	h.paste(nodectl + strings.Replace(secrets, "new alice", "new alice --no-passphrase", 1))
	return nodectl
}

func (h dockerHost) paste(commands string) string {
	h.site.t.Helper()
	return h.run(h.local.Replace(commands))
}

func (h dockerHost) poll(commands, pattern string) {
	h.site.t.Helper()
	h.repeat(h.local.Replace(commands), pattern)
}

// awaitProbes waits until b is alive, and gives this body and status for its readiness.
func (h dockerHost) awaitProbes(ready string) {
	h.site.t.Helper()
	h.poll(`curl -sw '%{http_code} ' http://127.0.0.1:7412/health/alive http://127.0.0.1:7412/health/ready`,
		"^alive\n200 "+ready)
}

func transitPublicKey(t *testing.T, answer string) *ecdsa.PublicKey {
	t.Helper()
	text := regexp.MustCompile(`-----BEGIN[^"]+`).FindString(answer)
	block, _ := pem.Decode([]byte(strings.ReplaceAll(text, `\n`, "\n")))
	if block == nil {
		t.Fatalf("no public key in %s", answer)
	}
	public, err := x509.ParsePKIXPublicKey(block.Bytes)
	if err != nil {
		t.Fatal(err)
	}
	return public.(*ecdsa.PublicKey)
}
