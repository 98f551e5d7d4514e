"""What both engines do for Django. A consumer without Django needs none of it.

* `requests`: gives a handler call what Django gives a request.
* `atomic`, `thread`: show the event's transaction to Django's add-ons, such as query caches.
* `journal`: the record that Django's task backend keeps of each job.
"""
