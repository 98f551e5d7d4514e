"""Orders and loyalty points with Flask-SQLAlchemy (docs/how-to/flask.md).

outbox migrate && consumer migrate
flask --app examples.flask.wsgi create-tables
flask --app examples.flask.wsgi run
consumer run examples.flask.wsgi:loyalty --relay
pytest examples/flask    # needs no servers
"""
