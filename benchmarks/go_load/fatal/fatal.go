// Package fatal ends a load program at its first error, because a measurement with errors has no value.
package fatal

import "log"

// Check ends the program if there is an error.
func Check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// Must returns the result of a call that has succeeded, and otherwise ends the program.
func Must[T any](result T, err error) T {
	Check(err)
	return result
}
