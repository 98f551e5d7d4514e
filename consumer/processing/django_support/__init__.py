"""What a worker does for Django. A consumer without Django needs none of it.

* `requests`: gives a handler call what Django gives a request.
* `aliases`: finds the alias of the consumer's database.
* `atomic`, `thread`: show the event's transaction to Django's add-ons, such as query caches.
* `journal`: the record that Django's task backend keeps of each job.
"""
