// Hello is the first program of the README. It needs a node at the default address.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"

	"github.com/shardd/shardd/client"
)

func main() {
	ctx := context.Background()
	db, err := client.Open(ctx, []string{"127.0.0.1:7400"})
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()

	users := db.Prefix([]byte("user/"))
	err = users.Update(ctx, func(tx *client.Txn) error { // both writes, or neither
		return errors.Join(tx.Put([]byte("user/2"), []byte("tom")), tx.Add([]byte("user/added"), 1))
	})
	if err != nil {
		log.Fatal(err)
	}
	for row, err := range users.Scan(ctx) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("%s = %s\n", row.Key, row.Value)
	}
}
