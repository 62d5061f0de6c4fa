// Package simulation runs randomised tests of all the product's features together. It contains only tests.
//
// A run starts real nodes in virtual time, using either their own Raft log or that of a host program. It executes a
// random sequence of user actions and faults, and compares the responses with a model that contains only what was
// reported to users. property_test.go defines the properties that are checked.
//
// # Reproducing a failure
//
// A failing run prints its seed and a minimised list of steps. The seed determines the cluster, the steps, and the
// random generators for keys, IDs and Raft timers. Under go test, goroutines run in parallel, so a failure that
// depends on their order may take several attempts to reproduce.
//
//	go test ./node/internal/simulation                            # the same seeds each time
//	go test ./node/internal/simulation -run Simulation -for 10m   # new seeds: make simulate
//	go test ./node/internal/simulation -run Simulation -seed 42 -v
//
// Under dev/seeded, the seed also determines the order of goroutines, select cases, timers and map iteration,
// so nearly every run is reproducible while the code is unchanged. A goroutine then runs until it blocks, which means
// that only plain go test finds races between two blocking points. The -twice flag runs each seed twice and counts the
// seeds that produce the same output and result.
//
//	go run ./dev/seeded ./node/internal/simulation -run Simulation -for 10m   # make simulate-seeded
//	go run ./dev/seeded ./node/internal/simulation -run Simulation -twice 40 -v
//
// # Coverage
//
// Escrow files, share files, backups, cluster files and stolen devices outlive the machines (kept_test.go). Whenever
// the cluster has settled, its status is compared with them. If all machines are lost, the run continues in a cluster
// that is restored from these files alone (new_cluster_test.go), or that imports the keys with individual
// commands. Few seeds get that far, so the -all-lost flag adds such a loss to every run.
//
// A restore (restore_test.go) follows a hold, or the loss of a majority, of the logs or of all machines. Its evidence
// is the survivors' logs and some of people's backups, which may be from a history that an earlier restore has lost.
// Its result is compared with each state of the evidence (restore_result_test.go). TestRestores runs each case with
// few other steps, and -rounds gives it more seeds. A cluster on a host's log returns to a snapshot of the host.
//
// About half of the approvals, world.open calls and rekey steps go through package operator, using each person's own
// cluster file. The simulated operator process is killed at a random event or write, and another process resumes the
// work. A killed process sends no more requests, but completes a file write that is in progress.
//
// A quarter of the seeds also generate plans (plan_test.go), and -plans skips seeds without any. A plan's author and
// approvers run concurrently and may be killed. An unfinished plan remains in place during the following steps.
//
// Another quarter use client tokens and logins at the Transit port (transit_test.go), and -transit skips seeds without
// any.
//
// In a third quarter, which -mixed selects, devices and settings vary between nodes and spares (equipment_test.go). All
// devices are software devices, but some report the kind and capabilities of hardware. These runs include plans, even
// during faults, and half of them use Transit. After each step, trials determine which protections actually hold
// (trials_test.go), and the status must not claim more than that (protections_test.go). In the other runs, trials
// cover only people's files, and take place whenever the cluster has settled. A mixed cluster uses its own Raft log
// and the newest version, and omits the actions listed in needsEqualDevices.
//
// In a third of the seeds, the syncs of the nodes' own Raft logs take up to a second at times (slow_syncs_test.go).
// A third of the seeds from 1,000 on also have stale boots and clock steps (clocks_test.go).
//
// The seeds from 10,000 on add the faults that no healthy majority corrects. Half of them start with one node or two,
// which -nodes selects. In half, clocks jump and return (clock_jumps_test.go), and in half a node starts alone just
// after a change (served_test.go). A quarter end when a machine returns to an earlier disk image, or a log loses its
// last write (disks_test.go). Those runs check that a copy of each key remains, but do not repair the cluster.
// TestSingleFaults runs each of these faults with few other steps, and -rounds gives it more seeds.
//
// To confirm that the simulation detects bugs, make mutants reintroduces known ones. See TestKnownFaultsAreFound.
//
// # Writing an action
//
// To keep runs reproducible, an action must base its choices only on world.rand, and not on map order, an ID, an
// address or the current leader. The pick helper orders candidates by their printed form. Tests in this package must
// not run in parallel.
//
// An action does not avoid a step merely because it would be unwise. Instead it expects a refusal, a warning or that
// nothing is lost, and quotes the sentence in the manual that promises this.
//
// For a new feature, add actions to one of the action tables. An action selects its inputs with pick, which ends the
// step if there is no candidate. It sends requests with world.ask, which handles faults and refusals, and updates the
// model after the response:
//
//	{"label a key", 1, func(w *world) {
//		c, k := w.anyCaller(), w.anyKey()
//		w.say("%v labels %s", c, k.name)
//		w.ask(c, api.KeyLabels, api.KeyLabelsRequest{Key: k.name, Labels: ...}, nil)
//		k.label = ...
//	}},
package simulation
