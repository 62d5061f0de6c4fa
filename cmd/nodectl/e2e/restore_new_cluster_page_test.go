package e2e

import "strings"

// restoreAsNewCluster replaces Bob's operator key by a new cluster on f, g and h. The original keeps running.
func (r *repair) restoreAsNewCluster() {
	alice, bob, app := r.at("alice"), r.at("bob"), r.at("app")
	r.at("a").run(r.page.find("last.backup"))
	r.at("a").carry(alice, "last.backup")
	r.at("a").carry(bob, "last.backup")
	r.each("mv last.backup backups; cp cluster.json original.json", "alice", "bob")
	bob.run(`mkdir new; (cd new; nodectl person new bob --no-passphrase); cp new/bob.person .
export LOST_KEY=$NODECTL_KEY NODECTL_KEY=$PWD/new/bob.pem`)
	defer bob.run("export NODECTL_KEY=$LOST_KEY") // the caller checks the original with it
	bob.carry(alice, "bob.person")
	b := &newMachines{repair: r, machines: []string{"f", "g", "h"}}
	b.setUpMachines(nil)

	mkdir, command, _ := strings.Cut(b.withCodes(strings.TrimSpace(r.page.find("--new-cluster"))), "\n")
	r.each(mkdir, "alice", "bob")
	r.refused("alice", strings.Replace(command, "new-cluster/cluster.json", "cluster.json", 1), "will not be overwritten")
	r.says(alice.run(`! nodectl cluster restore --new-cluster CODE-F alice.person
! nodectl cluster restore CODE-F --new-cluster new-cluster.json`), "the name of the cluster file", ".person files")
	output := r.restore(command + ` --identity "$(basename "$HOME").key"`)
	r.says(output, "bob has a different key", "root-ca still requires approval", "give it to carol")
	_, toDelete, _ := strings.Cut(strings.Join(strings.Fields(output), " "), "delete only these:")
	r.says(toDelete, "new-cluster/alice-", "new-cluster/carol-", "new-cluster/plan-", "new-cluster/cluster.json")
	r.each("cmp cluster.json original.json", "alice", "bob")

	const inNewCluster = "nodectl --cluster new-cluster.json "
	alice.run("cp new-cluster/cluster.json new-cluster.json")
	alice.carry(app, "new-cluster.json")
	alice.repeat(inNewCluster+"cluster status", `Keys work on 3 of 3`)
	r.says(alice.run(inNewCluster+"key import-backup backups"), "using the backup backups/last.backup")
	r.refused("alice", "nodectl key import-backup new-cluster db/tables", "may be from a rehearsal")
	app.run(inNewCluster + `key sign db/tables --in tables.txt --out again.sig
openssl dgst -sha256 -verify tables.pub -signature again.sig tables.txt`)
	alice.run(strings.NewReplacer("nodectl ", inNewCluster, "b c", "a d e").Replace(r.page.find("retire b c")))
}
