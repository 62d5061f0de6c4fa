//go:build pkcs11 && linux

package e2e

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/pcsc/pcsctest"
)

// docs/getting-started/containers.md#use-cards runs as printed, with emulated cards and one enrolled type. Node a is the
// only member, so no software device can have made the signature.
func TestAContainerUsesACard(t *testing.T) {
	testtier.Slowest(t)
	requireDocker(t)
	testtier.Programs(t, "pcscd", "jq")
	t.Parallel()
	rig, err := pcsctest.Start(2)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { rig.Close() })
	h := newDockerHost(t, "device enroll", "device enroll --types ecdsa-p256")
	page, cardPage := readPage(t, "getting-started/containers.md"), readPage(t, "getting-started/containers.md")
	cardPage.blocks = slices.DeleteFunc(cardPage.blocks, func(b *block) bool { return !isForCards(b) })
	plug := func(reader int) {
		card, err := applet.New(applet.Options{})
		h.site.must(err)
		t.Cleanup(func() { card.Close() })
		pull, err := rig.Plug(t.Context(), reader, card)
		h.site.must(err)
		t.Cleanup(pull)
	}

	h.packImage(realBinary(t))
	override, err := os.ReadFile(filepath.Join(docs, "examples/compose-card.yaml"))
	h.site.must(err)
	private := strings.Replace(string(override), "- /run/pcscd:", "- "+filepath.Dir(rig.Socket())+":", 1)
	h.site.must(os.WriteFile(h.path("docs/examples/compose-card.yaml"), []byte(private), 0o644))
	load := strings.NewReplacer("keycustodian-*", "keycustodian-hardware-*", ".image.tar", ".oci.tar").
		Replace(page.find("docker load"))
	nodectl := h.createFiles(load, page.find("person new"))
	h.paste(cardPage.next("compose.override.yaml") + "chown 7400 /media/usb")

	plug(0)
	device, scratch, _ := strings.Cut(cardPage.next("device enroll"), "# Plug in")
	h.paste(device)
	plug(1)
	h.paste("#" + scratch)
	h.paste("docker compose up -d a")
	h.poll("docker compose logs a", "msg=running")
	h.poll(`cat /proc/$(docker inspect -f '{{.State.Pid}}' $(docker compose ps -q a))/status`,
		`(?s)Uid:\s+7400\s.*CapBnd:\s+0+\n`)
	setUp, _, _ := strings.Cut(cardPage.next("--so-pin-source fd:0"), "for n in b c")
	h.paste(setUp)
	cardPage.end()
	// The page forms a cluster of three nodes. A sole node with a card requires an escrow.
	h.paste(nodectl + strings.Replace(page.find("cluster setup"), " --no-escrow", "", 1))
	h.poll("docker compose exec -T a nodectl device list", `smartcard-hsm.*\bready\b`)

	h.paste(createInContainer + ` | jq -r '.data.keys["1"].public_key' > first.pub`)
	sign := strings.Replace(signInContainer, ":8202", ":8201", 1)
	verify := sign + ` | jq -r .data.signature | cut -d: -f3 | base64 -d > first.sig
printf hello | openssl dgst -sha256 -verify first.pub -signature first.sig`
	h.poll(verify, "Verified OK")

	rig.StopDaemon()
	h.site.must(rig.StartDaemon()) // with a new socket
	h.poll(verify, "Verified OK")
}
