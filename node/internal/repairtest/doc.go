// Package repairtest checks what each repair procedure does with each kind of record and each later change. The
// outcomes are in outcomes_test.go. It contains only tests.
//
// Each procedure gets its own cluster, in virtual time. The test stores every kind of record in it (records_test.go),
// takes a backup, makes the later changes (changes_test.go), and takes a second backup. The procedure then adopts the
// first state with the second as its evidence (procedures_test.go), and the test compares the outcome with the tables.
package repairtest
