package main

import (
	"context"
	"encoding/json"
	"errors"
	"net/url"

	"github.com/shardd/shardd/client"
)

// ErrMailTaken says that another user has the mail address.
var ErrMailTaken = errors.New("the email address is already in use")

// User is a document.
type User struct {
	ID   string `json:"id"`
	Name string `json:"name"`
	Mail string `json:"mail"`
	City string `json:"city"`
}

// Store keeps users with two indexes, which change in one transaction with the document. Any number of processes may use it.
//
//	doc/ID        the document
//	mail/MAIL     the ID; unique
//	city/CITY/ID  the ID
type Store struct {
	db     *client.DB
	prefix string
}

// NewStore returns the store whose keys start with prefix.
func NewStore(db *client.DB, prefix string) *Store { return &Store{db: db, prefix: prefix} }

// key escapes the parts, so that a slash in a city does not reach into the entries of another one.
func (s *Store) key(table string, parts ...string) []byte {
	key := s.prefix + table
	for _, p := range parts {
		key += "/" + url.PathEscape(p)
	}
	return []byte(key)
}

// Put adds or replaces a user, or returns ErrMailTaken.
func (s *Store) Put(ctx context.Context, u User) error {
	doc, err := json.Marshal(u)
	if err != nil {
		return err
	}
	return s.db.Update(ctx, func(tx *client.Txn) error {
		if err := s.remove(tx, u.ID); err != nil { // the old document and its index entries
			return err
		}
		if _, err := tx.Get(s.key("mail", u.Mail)); err == nil {
			return ErrMailTaken
		} else if !errors.Is(err, client.ErrNotFound) {
			return err
		}
		return errors.Join(
			tx.Put(s.key("doc", u.ID), doc),
			tx.Put(s.key("mail", u.Mail), []byte(u.ID)),
			tx.Put(s.key("city", u.City, u.ID), []byte(u.ID)),
		)
	})
}

// Delete removes a user. Removing an absent one succeeds.
func (s *Store) Delete(ctx context.Context, id string) error {
	return s.db.Update(ctx, func(tx *client.Txn) error { return s.remove(tx, id) })
}

func (s *Store) remove(tx *client.Txn, id string) error {
	u, err := decode(tx.Get(s.key("doc", id)))
	if errors.Is(err, client.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	return errors.Join(tx.Delete(s.key("doc", id)), tx.Delete(s.key("mail", u.Mail)), tx.Delete(s.key("city", u.City, id)))
}

// Get returns a user, or client.ErrNotFound.
func (s *Store) Get(ctx context.Context, id string) (User, error) {
	return decode(s.db.All().Get(ctx, s.key("doc", id)))
}

// InCity returns the users who were in a city at one moment.
func (s *Store) InCity(ctx context.Context, city string) (users []User, err error) {
	err = s.db.View(ctx, func(tx *client.Txn) error {
		users = nil // the function may run again
		for row, err := range tx.Scan(s.db.Prefix(s.key("city", city, ""))) {
			if err != nil {
				return err
			}
			u, err := decode(tx.Get(s.key("doc", string(row.Value))))
			if err != nil {
				return err
			}
			users = append(users, u)
		}
		return nil
	})
	return users, err
}

func decode(v client.Value, err error) (u User, _ error) {
	if err == nil {
		err = json.Unmarshal(v.Bytes, &u)
	}
	return u, err
}
